//! Deprecated names of release 4994005. `docs/rust-api.md` lists those that could not be kept.

use libp2p::PeerId;
use tokio::sync::broadcast;

use crate::handle::Handle;

#[doc(hidden)]
impl Handle {
    #[deprecated(note = "renamed to `unauthorized_attempts`")]
    pub fn knocks(&self) -> broadcast::Receiver<PeerId> {
        self.unauthorized_attempts()
    }
}
