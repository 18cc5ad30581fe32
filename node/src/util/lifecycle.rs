//! Signals a node's shutdown and its cause: a request, leaving the mesh, a fatal error or a restart.
//!
//! Only the first fatal error is kept. This module does not track tasks: each task watches the cancellation token.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use coel_os::sync::lock;
use tokio_util::sync::CancellationToken;

use super::removed::Removed;

/// The shutdown state of one node. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Lifecycle(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    stopping: CancellationToken,
    leaving: AtomicBool,
    left: AtomicBool,
    restarting: AtomicBool,
    fatal: Mutex<Option<Fatal>>,
}

#[derive(Debug)]
enum Fatal {
    Failed(String),
    Removed(Removed),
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
        self.first_fatal().get_or_insert(Fatal::Failed(why));
        self.stop();
    }

    /// Stops the node with an error, because it is no longer a member and did not ask to leave.
    pub(crate) fn fail_as_removed(&self, removed: Removed) {
        self.first_fatal().get_or_insert(Fatal::Removed(removed));
        self.stop();
    }

    /// The first fatal error.
    pub fn fatal(&self) -> Option<String> {
        match self.first_fatal().as_ref()? {
            Fatal::Failed(why) => Some(why.clone()),
            Fatal::Removed(removed) => Some(removed.to_string()),
        }
    }

    /// This node's removal from the mesh, if that is the first fatal error.
    pub(crate) fn removed(&self) -> Option<Removed> {
        match self.first_fatal().as_ref()? {
            Fatal::Failed(_) => None,
            Fatal::Removed(removed) => Some(removed.clone()),
        }
    }

    fn first_fatal(&self) -> MutexGuard<'_, Option<Fatal>> {
        lock(&self.0.fatal)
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

    #[test]
    fn a_removal_counts_only_as_the_first_fatal_error() {
        let removed = Lifecycle::default();
        removed.fail_as_removed(Removed::default());
        removed.fail("a task ended".into());
        assert!(removed.removed().is_some() && removed.stopping().is_cancelled());
        let failed = Lifecycle::default();
        failed.fail("a task ended".into());
        failed.fail_as_removed(Removed::default());
        assert_eq!(failed.removed(), None);
    }
}
