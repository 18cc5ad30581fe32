//! What members ask of this node's log, and a command's way to the leader.
//!
//! | module | idea |
//! |---|---|
//! | [`serve`] | whom this node answers, and what |
//! | [`admission`], [`admission_cache`] | whether a stranger has become a member meanwhile, and the words heard about it |
//! | [`probe`] | which members respond right now |
//! | [`propose`] | a command's way to the leader and back; the author of an entry |

pub mod admission;
pub mod admission_cache;
pub mod probe;
pub mod propose;
pub mod serve;
