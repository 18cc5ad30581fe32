//! The models that this node knows or is importing, who has their parts, and their checkpoints in the cloud.

pub(crate) mod blob_users;
pub mod cloud;
pub(crate) mod imports;
pub mod inventory;
pub mod registry;
pub(crate) mod unregistered;
pub(crate) mod work;
