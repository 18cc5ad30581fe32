//! Node processes, and the mesh that they form.

pub mod client;
pub(crate) mod flags;
pub(crate) mod gpu;
pub mod layout;
pub mod mesh;
pub mod node;
pub mod requests;
pub mod settle;
pub mod stages;
pub mod steps;
