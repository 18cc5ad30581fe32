//! Node processes, and the mesh that they form.

pub(crate) mod flags;
pub mod mesh;
pub mod node;
pub mod settle;
pub(crate) mod steps;
