//! Improves an expert placement for speed, and fits it to outside load.

pub(crate) mod arrange;
pub(crate) mod homes;
pub(crate) mod layer_order;
mod layered;
pub(crate) mod outlook;
pub(crate) mod region;
pub(crate) mod shed;
pub(crate) mod submodels;
