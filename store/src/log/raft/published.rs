//! The channels on which the state machine publishes: those of the whole log, and those of each model's projection.
//!
//! Invariant: projections are published before the whole, and extensions before the state, so a reader that is woken by the
//! latter never finds an older version of the former.

use crate::ids::ModelId;
use crate::state::extensions::Extensions;
use crate::state::{Replicated, State};
use crate::sync::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::watch;

/// The receiving ends for the whole log or for one projection.
#[derive(Clone)]
pub(crate) struct Subscription {
    pub replicated: watch::Receiver<Replicated>,
    pub state: watch::Receiver<Arc<State>>,
    pub extensions: watch::Receiver<Arc<Extensions>>,
}

#[derive(Clone)]
struct Senders {
    replicated: watch::Sender<Replicated>,
    state: watch::Sender<Arc<State>>,
    extensions: watch::Sender<Arc<Extensions>>,
}

impl Senders {
    fn new(first: Replicated) -> Self {
        Self {
            state: watch::Sender::new(Arc::clone(&first.state)),
            extensions: watch::Sender::new(Arc::clone(&first.extensions)),
            replicated: watch::Sender::new(first),
        }
    }

    fn subscribe(&self) -> Subscription {
        Subscription {
            replicated: self.replicated.subscribe(),
            state: self.state.subscribe(),
            extensions: self.extensions.subscribe(),
        }
    }

    fn is_closed(&self) -> bool {
        self.replicated.is_closed() && self.state.is_closed() && self.extensions.is_closed()
    }

    /// With `skips_unchanged`, an entry that changes only [`State::applied`] is stored without waking anyone.
    fn set(&self, mut next: Replicated, skips_unchanged: bool) {
        let known = self.replicated.borrow().clone();
        let same_extensions = Arc::ptr_eq(&known.extensions, &next.extensions) || known.extensions == next.extensions;
        let same_state = || State { applied: next.state.applied, ..State::clone(&known.state) } == *next.state;
        let wakes = !(skips_unchanged && same_extensions && same_state());
        if same_extensions {
            next.extensions = known.extensions;
        }
        self.replicated.send_if_modified(|known| {
            known.clone_from(&next);
            wakes
        });
        if !same_extensions {
            self.extensions.send_replace(next.extensions);
        }
        self.state.send_if_modified(|known| {
            *known = next.state;
            wakes
        });
    }
}

/// The projections that somebody follows.
struct Followed {
    /// What a new projection starts from. It may be ahead of the whole log's channels.
    latest: Replicated,
    models: BTreeMap<ModelId, Senders>,
}

/// The sending ends. The channels close when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Published {
    whole: Senders,
    followed: Arc<Mutex<Followed>>,
}

impl Published {
    pub fn new(first: Replicated) -> Self {
        let followed = Followed { latest: first.clone(), models: BTreeMap::new() };
        Self { whole: Senders::new(first), followed: Arc::new(Mutex::new(followed)) }
    }

    pub fn get(&self) -> Replicated {
        self.whole.replicated.borrow().clone()
    }

    pub fn set(&self, next: Replicated) {
        // Sending waits for readers, who may subscribe meanwhile, so it happens outside the lock.
        let models = {
            let mut followed = lock(&self.followed);
            followed.latest.clone_from(&next);
            followed.models.retain(|_, senders| !senders.is_closed());
            followed.models.clone()
        };
        for (model, senders) in models {
            senders.set(next.for_model(model), !next.extensions.is_sole(&next.state, model));
        }
        self.whole.set(next, false);
    }

    pub fn subscribe(&self) -> Subscription {
        self.whole.subscribe()
    }

    pub fn projections(&self) -> Projections {
        Projections { followed: Arc::downgrade(&self.followed), whole: self.whole.replicated.subscribe() }
    }

    /// Resolves when nobody follows the whole log.
    pub async fn closed(&self) {
        tokio::join!(self.whole.replicated.closed(), self.whole.state.closed(), self.whole.extensions.closed());
    }
}

/// Subscribes to projections without keeping their channels open.
pub(crate) struct Projections {
    followed: Weak<Mutex<Followed>>,
    whole: watch::Receiver<Replicated>,
}

impl Projections {
    /// The channels of `model`'s projection. They are closed if the log has stopped.
    pub fn subscribe(&self, model: ModelId) -> Subscription {
        let Some(followed) = self.followed.upgrade() else {
            return Senders::new(self.whole.borrow().for_model(model)).subscribe();
        };
        let Followed { latest, models } = &mut *lock(&followed);
        models.entry(model).or_insert_with(|| Senders::new(latest.for_model(model))).subscribe()
    }
}
