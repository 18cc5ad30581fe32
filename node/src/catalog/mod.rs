//! The models that this node knows, and their checkpoints in the cloud.

pub mod cloud;
pub mod registry;
