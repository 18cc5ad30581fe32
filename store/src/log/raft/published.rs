//! The channels on which the state machine publishes.
//!
//! Invariant: each state is published to the log itself, then to the readers of the [shown](super::shown) state, and
//! last to other readers. A reader woken by one channel therefore never sees an older state in an earlier one.

use super::shown::Shown;
use crate::ids::ModelId;
use crate::state::mesh::MeshState;
use std::sync::{Arc, Weak};
use tokio::sync::watch;

/// The sending ends. The channels close when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Published {
    applied: watch::Sender<Arc<MeshState>>,
    shown: Arc<Shown>,
    state: watch::Sender<Arc<MeshState>>,
}

impl Published {
    pub fn new(first: MeshState) -> Self {
        let first = Arc::new(first);
        Self {
            applied: watch::Sender::new(Arc::clone(&first)),
            shown: Arc::new(Shown::new(Arc::clone(&first))),
            state: watch::Sender::new(first),
        }
    }

    pub fn get(&self) -> Arc<MeshState> {
        Arc::clone(&self.applied.borrow())
    }

    pub fn set(&self, next: MeshState) {
        let next = Arc::new(next);
        self.applied.send_replace(Arc::clone(&next));
        self.shown.set_replicated(Arc::clone(&next));
        self.state.send_replace(next);
    }

    /// The channel that the log itself reads, which receives each state first.
    pub fn applied(&self) -> watch::Receiver<Arc<MeshState>> {
        self.applied.subscribe()
    }

    pub fn subscribe(&self) -> Subscription {
        Subscription { state: self.state.subscribe(), shown: Arc::downgrade(&self.shown) }
    }

    /// Resolves when the state has no subscribers.
    pub async fn closed(&self) {
        self.state.closed().await;
    }
}

/// The receiving end for the log's readers. Each receiver that it returns has its current value marked as unseen. Once
/// the log has stopped, all of them hold its last state.
pub(crate) struct Subscription {
    pub state: watch::Receiver<Arc<MeshState>>,
    shown: Weak<Shown>,
}

impl Subscription {
    pub fn watch(&self) -> watch::Receiver<Arc<MeshState>> {
        let mut receiver = self.state.clone();
        receiver.mark_changed();
        receiver
    }

    /// Subscribes to the shown state. With a `model`, changes that do not concern it do not wake the reader.
    pub fn watch_shown(&self, model: Option<ModelId>) -> watch::Receiver<Arc<MeshState>> {
        let mut receiver = self.shown.upgrade().map_or_else(|| self.state.clone(), |shown| shown.subscribe(model));
        receiver.mark_changed();
        receiver
    }

    pub fn show_fork(&self, fork: Option<MeshState>) {
        if let Some(shown) = self.shown.upgrade() {
            shown.set_fork(fork);
        }
    }
}
