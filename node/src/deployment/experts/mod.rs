//! Connects [remote expert calls](coel_calls) to the node's engines and its view of the mesh.
//!
//! | module | role |
//! |---|---|
//! | [`caller`] | an engine's source of remote experts |
//! | [`host`] | finds the engine for a call of another node |
//! | [`wait`](mod@wait) | suspends a request while the hosts of its experts are unavailable |
//! | `arrangement` | what the prefix cache needs to know of the mesh: precisions, kernels and predicted loss |
//! | `shares` | which members could share this node's matmuls, and whether it may share theirs |
//! | `unreadable` | lets a request wait for weights that this node has failed to read |
//! | `watch` | the node's sources of a set of experts' replicas |

mod arrangement;
pub mod caller;
pub mod host;
pub(crate) mod rounded;
pub(crate) mod shares;
pub(crate) mod unreadable;
pub mod wait;
mod watch;
