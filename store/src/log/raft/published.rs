//! The channels on which the state machine publishes, and the views that are derived from each new state.
//!
//! Invariant: each state is published to the log itself, then to per-model views, then to whole-mesh views, and last to
//! other readers. A reader woken by one channel therefore never sees an older state in an earlier one. The channels that
//! wake only for one model get each state before those readers, and wake after them.

use crate::ids::ModelId;
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::watch;

/// Another representation of the state, or of one model's part of it.
pub(crate) trait View: Any + Send + Sync {
    fn new(state: &MeshState, model: Option<ModelId>) -> Self
    where
        Self: Sized;
    fn publish(&self, state: &MeshState);
    fn has_readers(&self) -> bool;
}

struct Views {
    /// The initial state for new views.
    latest: Arc<MeshState>,
    all: BTreeMap<(Option<ModelId>, TypeId), Arc<dyn View>>,
    /// For each model, a channel of the whole state that wakes only if [`MeshState::is_same_for`] does not hold.
    model_channels: BTreeMap<ModelId, watch::Sender<Arc<MeshState>>>,
}

/// The sending ends. The channels close when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Published {
    applied: watch::Sender<Arc<MeshState>>,
    views: Arc<Mutex<Views>>,
    state: watch::Sender<Arc<MeshState>>,
}

impl Published {
    pub fn new(first: MeshState) -> Self {
        let latest = Arc::new(first);
        let applied = watch::Sender::new(Arc::clone(&latest));
        let state = watch::Sender::new(Arc::clone(&latest));
        let views = Views { latest, all: BTreeMap::new(), model_channels: BTreeMap::new() };
        Self { applied, state, views: Arc::new(Mutex::new(views)) }
    }

    pub fn get(&self) -> Arc<MeshState> {
        Arc::clone(&self.applied.borrow())
    }

    pub fn set(&self, next: MeshState) {
        let next = Arc::new(next);
        let previous = self.applied.send_replace(Arc::clone(&next));
        // Send outside the lock: sending waits for readers, and a reader may need the lock to subscribe.
        let views = {
            let Views { latest, all, .. } = &mut *lock(&self.views);
            latest.clone_from(&next);
            let is_used = |view: &Arc<dyn View>| Arc::strong_count(view) > 1 || view.has_readers();
            all.retain(|(model, _), view| model.is_none_or(|id| next.models.contains_key(&id)) || is_used(view));
            all.clone()
        };
        // Whole-mesh views have the key `None` and sort first, so reverse order publishes them last.
        views.values().rev().for_each(|view| view.publish(&next));
        for channel in self.model_channels().values() {
            channel.send_if_modified(|state| {
                state.clone_from(&next);
                false
            });
        }
        self.state.send_replace(Arc::clone(&next));
        // List the channels again, since a reader may have subscribed and then read the previous state.
        for (model, channel) in self.model_channels() {
            channel.send_if_modified(|_| !previous.is_same_for(&next, model));
        }
    }

    /// The models' channels that still have readers.
    fn model_channels(&self) -> BTreeMap<ModelId, watch::Sender<Arc<MeshState>>> {
        let channels = &mut lock(&self.views).model_channels;
        channels.retain(|_, channel| !channel.is_closed());
        channels.clone()
    }

    /// The channel that the log itself reads, which receives each state first.
    pub fn applied(&self) -> watch::Receiver<Arc<MeshState>> {
        self.applied.subscribe()
    }

    pub fn subscribe(&self) -> Subscription {
        Subscription { state: self.state.subscribe(), views: Arc::downgrade(&self.views) }
    }

    /// Resolves when the state has no subscribers.
    pub async fn closed(&self) {
        self.state.closed().await;
    }
}

/// The receiving end for the log's readers.
pub(crate) struct Subscription {
    pub state: watch::Receiver<Arc<MeshState>>,
    views: Weak<Mutex<Views>>,
}

impl Subscription {
    /// Subscribes to the state, with the current value marked as unseen.
    pub fn watch(&self) -> watch::Receiver<Arc<MeshState>> {
        let mut receiver = self.state.clone();
        receiver.mark_changed();
        receiver
    }

    /// Like [`Self::watch`], but entries that do not concern `model` change the value without waking the reader.
    pub fn watch_model(&self, model: ModelId) -> watch::Receiver<Arc<MeshState>> {
        let Some(views) = self.views.upgrade() else { return self.watch() };
        let Views { latest, model_channels, .. } = &mut *lock(&views);
        let channel = model_channels.entry(model).or_insert_with(|| watch::Sender::new(Arc::clone(latest)));
        let mut receiver = channel.subscribe();
        receiver.mark_changed();
        receiver
    }

    /// The view of `model`, or of the whole mesh. It is kept current until the log stops.
    pub fn view<V: View>(&self, model: Option<ModelId>) -> Arc<V> {
        let Some(views) = self.views.upgrade() else { return Arc::new(V::new(&self.state.borrow(), model)) };
        let Views { latest, all, .. } = &mut *lock(&views);
        let view = all.entry((model, TypeId::of::<V>())).or_insert_with(|| Arc::new(V::new(latest, model)));
        let view: Arc<dyn Any + Send + Sync> = view.clone();
        view.downcast().expect("views are stored by type")
    }
}
