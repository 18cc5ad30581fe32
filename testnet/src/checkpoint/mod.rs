//! The models that a testnet runs: where they come from, what memory they need, and what they should reply.

pub mod budget;
pub(crate) mod bundled;
pub mod prompts;
pub(crate) mod reference;
pub(crate) mod remote;
pub mod shares;
pub(crate) mod synthetic;
