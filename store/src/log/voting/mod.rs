//! Who votes, and when a node stands for election.
//!
//! | module | idea |
//! |---|---|
//! | [`voters`] | the choice of voters (pure) |
//! | [`changes`], [`handover`] | the leader's changes of voters, and those that a shutdown needs |
//! | [`absences`], [`attendance`] | which member is usually on (pure), and its driver |
//! | [`election`], [`elections`] | the pre-vote (pure), and its driver |
//!
//! The room does not know what is voted on.

pub mod absences;
pub mod attendance;
pub mod changes;
pub mod election;
pub mod elections;
pub mod handover;
pub mod voters;
