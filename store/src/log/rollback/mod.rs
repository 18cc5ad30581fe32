//! Whether this node's log is still what it was: a disk can be put back to an earlier state, and only the other members can tell.
//!
//! | module | idea |
//! |---|---|
//! | [`history`] | digests of the last applied entries (pure) |
//! | [`standing`] | what follows from what the others remember, and have applied (pure) |
//! | [`others`] | what this node remembers of the other members (pure) |
//! | [`recall`] | asks them, and remembers theirs |

pub mod history;
pub mod others;
pub mod recall;
pub mod standing;
