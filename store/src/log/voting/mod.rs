//! Voter selection and elections, independent of the log's contents.
//!
//! | module | job |
//! |---|---|
//! | [`voters`] | chooses the voters (pure) |
//! | [`changes`], [`handover`] | membership changes by the leader, and before a shutdown |
//! | [`absences`], [`attendance`] | each member's offline time (pure), and the task that records it |
//! | [`election`], [`elections`] | the pre-vote state machine (pure), and the task that drives it |

pub mod absences;
pub mod attendance;
pub mod changes;
pub mod election;
pub mod elections;
pub mod handover;
pub mod voters;
