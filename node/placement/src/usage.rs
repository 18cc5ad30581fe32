//! How the model is used: which experts tokens choose, and how much each node decodes.

pub(crate) mod popularity;
pub(crate) mod traffic;
pub(crate) mod written;
