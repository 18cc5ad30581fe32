//! Voter selection and elections, independent of the log's contents.
//!
//! | module | job |
//! |---|---|
//! | [`voters`] | chooses the voters (pure) |
//! | [`changes`], [`handover`] | membership changes by the leader, and before a shutdown |
//! | [`absences`], [`attendance`] | each member's availability (pure), and its driver |
//! | [`election`], [`elections`] | the pre-vote (pure), and its driver |

pub mod absences;
pub mod attendance;
pub mod changes;
pub mod election;
pub mod elections;
pub mod handover;
pub mod voters;
