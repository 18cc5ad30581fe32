//! Decides which of a mesh's models are loaded, and each one's share of every node's memory.
//!
//! The [`ModelPlanner`] decides from [`ResidencyFacts`](facts::ResidencyFacts) and the time. Within its shares, each
//! model is placed by its own [`Leader`](crate::Leader) as if it were alone. Any node can use its facts to explain why
//! a model cannot be loaded.
//!
//! Invariants, checked over random meshes:
//! - the shares of a node add up to at most its budget, and a model that is loaded alone gets every node's whole
//!   budget, unless memory pressure has withdrawn it from a node;
//! - a model's own planner finds a placement within its shares;
//! - a model is unloaded only after every live node has drained it, and never while it is pinned;
//! - every request for a model that fits is eventually served, and unchanged demand changes nothing.
//!
//! It does not know how requests wait, or how a node keeps a model within its share.

pub mod contexts;
mod demand;
mod division;
pub(crate) mod facts;
mod forecast;
pub mod local;
mod needs;
mod node_budget;
pub mod outlook;
mod packing;
pub mod paging;
mod planner;
mod round;
mod shortage;

pub use demand::Demand;
pub use facts::{NodeFacts, ResidencyFacts};
pub use node_budget::NodeBudget;
pub use planner::ModelPlanner;
pub use shortage::{Shortage, Unloadable};

#[cfg(test)]
mod tests;
