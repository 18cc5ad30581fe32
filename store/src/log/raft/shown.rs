//! The state that a node acts on: normally the replicated state, or a local fork of it while one is set. The log itself
//! never reads a fork.
//!
//! Invariant: the channels that wake only for one model get each state before the channel for the whole mesh, and wake
//! after it. A reader woken by any of them therefore finds no older state in another.

use crate::ids::ModelId;
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use std::collections::BTreeMap;
use std::mem::replace;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

type Channel = watch::Sender<Arc<MeshState>>;

pub(super) struct Shown {
    whole: Channel,
    by_model: Mutex<ByModel>,
    /// The latest replicated state, held back while a fork is published. Its lock serializes publishing.
    hidden: Mutex<Option<Arc<MeshState>>>,
}

struct ByModel {
    /// The initial state for new channels.
    latest: Arc<MeshState>,
    /// For each model, a channel of the whole state that wakes only if [`MeshState::is_same_for`] does not hold.
    channels: BTreeMap<ModelId, Channel>,
}

impl Shown {
    pub fn new(first: Arc<MeshState>) -> Self {
        Self {
            whole: Channel::new(Arc::clone(&first)),
            by_model: Mutex::new(ByModel { latest: first, channels: BTreeMap::new() }),
            hidden: Mutex::default(),
        }
    }

    /// Subscribes to the channel that wakes for `model`, or for every change.
    pub fn subscribe(&self, model: Option<ModelId>) -> watch::Receiver<Arc<MeshState>> {
        let Some(model) = model else { return self.whole.subscribe() };
        let ByModel { latest, channels } = &mut *lock(&self.by_model);
        channels.entry(model).or_insert_with(|| Channel::new(Arc::clone(latest))).subscribe()
    }

    /// Publishes the log's next state, or holds it back while a fork is set.
    pub fn set_replicated(&self, state: Arc<MeshState>) {
        match &mut *lock(&self.hidden) {
            Some(hidden) => *hidden = state,
            None => self.publish(state),
        }
    }

    /// Publishes `fork`. `None` switches back to the replicated state.
    pub fn set_fork(&self, fork: Option<MeshState>) {
        let mut hidden = lock(&self.hidden);
        let current = Arc::clone(&self.whole.borrow());
        if fork.is_some() {
            hidden.get_or_insert_with(|| Arc::clone(&current));
        }
        let Some(next) = fork.map(Arc::new).or_else(|| hidden.take()) else { return };
        if next != current {
            self.publish(next);
        }
    }

    fn publish(&self, next: Arc<MeshState>) {
        // Send outside this lock: sending waits for readers, and a reader may need the lock to subscribe.
        let previous = replace(&mut lock(&self.by_model).latest, Arc::clone(&next));
        for channel in self.model_channels().values() {
            channel.send_if_modified(|state| {
                state.clone_from(&next);
                false
            });
        }
        self.whole.send_replace(Arc::clone(&next));
        // List the channels again, since a reader may have subscribed and then read the previous state.
        for (model, channel) in self.model_channels() {
            channel.send_if_modified(|_| !previous.is_same_for(&next, model));
        }
    }

    /// The models' channels that still have readers.
    fn model_channels(&self) -> BTreeMap<ModelId, Channel> {
        let channels = &mut lock(&self.by_model).channels;
        channels.retain(|_, channel| !channel.is_closed());
        channels.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::raft::published::Published;

    #[test]
    fn a_fork_hides_new_entries_until_it_is_dropped_and_never_reaches_the_log() {
        let at = |revision| MeshState { revision, ..MeshState::default() };
        let log = Published::new(at(1));
        let readers = log.subscribe();
        let revisions = || (log.get().revision, readers.watch_shown(None).borrow().revision);
        readers.show_fork(Some(at(100)));
        assert_eq!(revisions(), (1, 100));
        log.set(at(2));
        readers.show_fork(Some(at(101)));
        assert_eq!((revisions(), readers.watch().borrow().revision), ((2, 101), 2));
        readers.show_fork(None);
        assert_eq!(revisions(), (2, 2));
        log.set(at(3));
        assert_eq!(revisions(), (3, 3));
    }
}
