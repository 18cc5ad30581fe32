//! Detects that this node's log was rolled back, for example by restoring a backup. Detection relies on the other
//! members' records, because a rolled-back log looks consistent by itself.
//!
//! | module | job |
//! |---|---|
//! | [`history`] | digests of the last applied entries (pure) |
//! | [`standing`] | derives a verdict from the other members' records (pure) |
//! | [`others`] | this node's records of the other members (pure) |
//! | [`recall`] | queries the other members and persists the records |

pub mod history;
pub mod others;
pub mod recall;
pub mod standing;
