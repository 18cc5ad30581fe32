//! The channels on which the state machine publishes, and the views that are derived from each new state.
//!
//! Invariant: each state is published to the log itself, then to per-model views, then to whole-mesh views, and last to
//! other readers. A reader woken by one channel therefore never sees an older state in an earlier one.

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

/// One model's part of the state. Its readers see `applied` advance, but are not woken if nothing else changed.
struct ModelView {
    model: Option<ModelId>,
    sender: watch::Sender<Arc<MeshState>>,
}

impl View for ModelView {
    fn new(state: &MeshState, model: Option<ModelId>) -> Self {
        Self { model, sender: watch::Sender::new(Arc::new(state.only(model))) }
    }

    fn publish(&self, state: &MeshState) {
        let next = Arc::new(state.only(self.model));
        self.sender.send_if_modified(|current| {
            let previous = std::mem::replace(current, next);
            !previous.is_same(current)
        });
    }

    fn has_readers(&self) -> bool {
        !self.sender.is_closed()
    }
}

struct Views {
    /// The initial state for new views.
    latest: Arc<MeshState>,
    all: BTreeMap<(Option<ModelId>, TypeId), Arc<dyn View>>,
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
        Self { applied, state, views: Arc::new(Mutex::new(Views { latest, all: BTreeMap::new() })) }
    }

    pub fn get(&self) -> Arc<MeshState> {
        Arc::clone(&self.applied.borrow())
    }

    pub fn set(&self, next: MeshState) {
        let next = Arc::new(next);
        self.applied.send_replace(Arc::clone(&next));
        // Send outside the lock: sending waits for readers, and a reader may need the lock to subscribe.
        let views = {
            let Views { latest, all } = &mut *lock(&self.views);
            latest.clone_from(&next);
            let is_used = |view: &Arc<dyn View>| Arc::strong_count(view) > 1 || view.has_readers();
            all.retain(|(model, _), view| model.is_none_or(|id| next.models.contains_key(&id)) || is_used(view));
            all.clone()
        };
        // Whole-mesh views have the key `None` and sort first, so reverse order publishes them last.
        views.values().rev().for_each(|view| view.publish(&next));
        self.state.send_replace(next);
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
    /// Subscribes to the state of `model`, or of the whole mesh, with the current value marked as unseen.
    pub fn part(&self, model: Option<ModelId>) -> watch::Receiver<Arc<MeshState>> {
        let mut receiver = match model {
            Some(_) => self.view::<ModelView>(model).sender.subscribe(),
            None => self.state.clone(),
        };
        receiver.mark_changed();
        receiver
    }

    /// The view of `model`, or of the whole mesh. It is kept current until the log stops.
    pub fn view<V: View>(&self, model: Option<ModelId>) -> Arc<V> {
        let Some(views) = self.views.upgrade() else { return Arc::new(V::new(&self.state.borrow(), model)) };
        let Views { latest, all } = &mut *lock(&views);
        let view = all.entry((model, TypeId::of::<V>())).or_insert_with(|| Arc::new(V::new(latest, model)));
        let view: Arc<dyn Any + Send + Sync> = view.clone();
        view.downcast().expect("views are stored by type")
    }
}
