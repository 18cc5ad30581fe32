//! Tracks this node's known models, its imports, the holders of each part, and remote checkpoints.

pub(crate) mod blob_users;
pub(crate) mod calibration;
pub mod cloud;
pub(crate) mod encoder_files;
pub(crate) mod encoders;
pub(crate) mod flaw;
pub(crate) mod frame;
pub(crate) mod imports;
pub mod inventory;
pub(crate) mod progress;
pub(crate) mod records;
pub(crate) mod registry;
pub(crate) mod truncated;
pub(crate) mod unrecorded;
pub(crate) mod unregistered;
pub(crate) mod variants;
pub(crate) mod work;
