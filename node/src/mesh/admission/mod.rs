//! Admits new members by invite.
//!
//! The host sends a nonce, the joiner proves that it knows the invite's token, and the log consumes one use of the
//! invite. The token is never sent, and a proof is valid for only one pair of peers and one nonce.
//!
//! | module | contents |
//! |---|---|
//! | [`invite`] | the invite string |
//! | [`handshake`] | the messages and the proof (no I/O) |
//! | `verifier` | the key pair of an invite, of which the log has the public half |
//! | [`protocol`] | the client and the server |
//! | [`formats`] | the check for compatible releases |
//! | `slots` | the limit on concurrent handshakes |
//!
//! Until the handshake succeeds, an unauthenticated peer's data reaches only this module.

pub(crate) mod formats;
pub mod handshake;
pub mod invite;
pub mod protocol;
mod slots;
pub mod verifier;
