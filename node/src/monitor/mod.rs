//! Status, history and dashboard. They read the rest of the node, and the serving path never imports them.

pub mod dashboard;
pub mod history;
pub(crate) mod idle;
pub(crate) mod q8_gain;
pub(crate) mod role;
pub mod status;
