//! This node's part in serving one model: the weights it hosts, its stages, its expert calls and its requests.

pub mod experts;
pub mod generation;
pub mod hosting;
