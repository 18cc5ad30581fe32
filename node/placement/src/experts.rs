//! Assigns every expert to nodes within their budgets, and chooses precisions, paging and safe transitions between
//! placements. It does not consider speed.

pub(crate) mod assign;
mod displace;
pub(crate) mod downloads;
pub(crate) mod frozen;
pub(crate) mod loss;
pub(crate) mod obtainable;
pub(crate) mod paging;
pub(crate) mod planner;
pub(crate) mod safe_step;
pub(crate) mod table;
pub(crate) mod upgrade;
