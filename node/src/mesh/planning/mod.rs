//! Drives the planners of [`crate::placement`], and collects their inputs.
//!
//! - [`leader`]: drives the leader's state machine.
//! - [`residency`]: drives the planner that decides which models are loaded.
//! - [`reports`]: the homes' traffic and link measurements.
//! - [`routing`]: live routing counts, from each node to the leader and into the log.
//! - [`split`]: records `--split` in the log.
//! - [`churn`]: the metric of experts that move back and forth.

pub(crate) mod churn;
pub(crate) mod leader;
pub mod reports;
pub(crate) mod residency;
pub(crate) mod routing;
pub(crate) mod split;
