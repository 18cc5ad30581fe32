//! Test models: their sources, memory needs and reference replies.

pub mod budget;
pub(crate) mod bundled;
pub mod prompts;
pub(crate) mod reference;
pub(crate) mod remote;
pub mod shares;
pub(crate) mod synthetic;
