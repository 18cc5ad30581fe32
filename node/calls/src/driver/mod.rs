//! The I/O of expert calls. The node provides its state through the traits of [`home`] and [`host`].
//!
//! | module | role |
//! |---|---|
//! | [`home`] | runs the state machine of each call that an engine makes |
//! | [`host`] | serves the calls of other nodes |
//! | `helper` | serves their shared matmuls |
//! | [`watch`] | tracks the replicas of a set of experts |
//! | [`planted`] | wrong sums, for tests |
//!
//! Tasks are spawned by functions that are neither generic nor `async`, so that they are compiled in this crate.

mod helper;
pub mod home;
pub mod host;
pub mod planted;
pub mod watch;
