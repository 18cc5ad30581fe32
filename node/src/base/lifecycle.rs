//! Signals a node's shutdown and its cause: a request, leaving the mesh, a fatal error or a restart.
//!
//! Only the first fatal error is kept. This module does not track tasks: each task watches the cancellation token.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use tokio_util::sync::CancellationToken;

/// The shutdown state of one node. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Lifecycle(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    stopping: CancellationToken,
    leaving: AtomicBool,
    left: AtomicBool,
    restarting: AtomicBool,
    fatal: Mutex<Option<String>>,
}

impl Lifecycle {
    /// Cancelled when shutdown begins.
    pub fn stopping(&self) -> &CancellationToken {
        &self.0.stopping
    }

    /// Asks every task to end.
    pub fn stop(&self) {
        self.0.stopping.cancel();
    }

    /// Stops the node with an error.
    pub fn fail(&self, why: String) {
        self.0.fatal.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(why);
        self.stop();
    }

    /// The first fatal error.
    pub fn fatal(&self) -> Option<String> {
        self.0.fatal.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Stops the node so that it restarts in this process.
    pub fn restart(&self) {
        self.0.restarting.store(true, Ordering::Release);
        self.stop();
    }

    /// Whether a restart was requested.
    pub fn is_restarting(&self) -> bool {
        self.0.restarting.load(Ordering::Acquire)
    }

    /// Set before this node proposes to leave, and cleared if the proposal fails.
    pub fn set_leaving(&self, leaving: bool) {
        self.0.leaving.store(leaving, Ordering::Release);
    }

    /// Whether this node asked to leave, as opposed to being removed.
    pub fn is_leaving(&self) -> bool {
        self.0.leaving.load(Ordering::Acquire)
    }

    /// Records that this node is no longer a member. Its log is deleted when it stops.
    pub fn set_left(&self) {
        self.0.left.store(true, Ordering::Release);
    }

    /// Whether this node has left the mesh.
    pub fn has_left(&self) -> bool {
        self.0.left.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_fatal_error_is_kept_and_stops_the_node() {
        let lifecycle = Lifecycle::default();
        assert!(!lifecycle.stopping().is_cancelled());
        lifecycle.fail("the disk is gone".into());
        lifecycle.clone().fail("a task ended".into());
        assert!(lifecycle.stopping().is_cancelled());
        assert_eq!(lifecycle.fatal().as_deref(), Some("the disk is gone"));
        assert!(!lifecycle.has_left());
    }
}
