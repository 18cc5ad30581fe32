//! The channels on which a [`Log`] publishes the released views, for the whole mesh or for one model. Each is created
//! on first use.
//!
//! Invariant: extensions are published before the state, so a reader that a new state wakes never finds older
//! extensions.

use super::convert::{write_extensions, write_state};
use crate::log::{Subscription, View};
use crate::state::mesh::MeshState;
use crate::{Extensions, Log, ModelId, Replicated, State};
use coel_os::sync::lock;
use std::mem::replace;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

struct Channels {
    model: Option<ModelId>,
    replicated: watch::Sender<Replicated>,
    state: watch::Sender<Arc<State>>,
    extensions: watch::Sender<Arc<Extensions>>,
    buffers: Mutex<Buffers>,
}

struct Buffers {
    /// The state from which the published view was built.
    source: MeshState,
    /// The previously published view, kept for reuse. The released types own their data, so patching this view avoids
    /// copying every model for every entry. It is copied only if a reader still holds it.
    spare: Replicated,
}

impl View for Channels {
    fn new(whole: &MeshState, model: Option<ModelId>) -> Self {
        let source = whole.limited_to(model);
        let first = Replicated::of(&source);
        Self {
            model,
            state: watch::Sender::new(Arc::clone(&first.state)),
            extensions: watch::Sender::new(Arc::clone(&first.extensions)),
            replicated: watch::Sender::new(first),
            buffers: Mutex::new(Buffers { source, spare: Replicated::default() }),
        }
    }

    fn publish(&self, whole: &MeshState) {
        let Buffers { source, spare } = &mut *lock(&self.buffers);
        let before = replace(source, whole.limited_to(self.model));
        let is_changed = !before.is_same(source);
        let mut next = self.replicated.borrow().clone();
        write_state(source, Arc::make_mut(&mut spare.state));
        std::mem::swap(&mut next.state, &mut spare.state);
        let has_new_extensions = is_changed && {
            write_extensions(source, Arc::make_mut(&mut spare.extensions));
            spare.extensions != next.extensions
        };
        if has_new_extensions {
            std::mem::swap(&mut next.extensions, &mut spare.extensions);
        }
        // Readers of one model's view see `State::applied` advance, but are not woken if nothing else changed.
        let wakes = is_changed || self.model.is_none();
        self.replicated.send_if_modified(|known| {
            known.clone_from(&next);
            wakes
        });
        if has_new_extensions {
            self.extensions.send_replace(next.extensions);
        }
        self.state.send_if_modified(|known| {
            *known = next.state;
            wakes
        });
    }

    fn has_readers(&self) -> bool {
        !(self.replicated.is_closed() && self.state.is_closed() && self.extensions.is_closed())
    }
}

impl Subscription {
    /// Subscribes to a channel, with the current value marked as unseen.
    fn channel<T>(&self, model: Option<ModelId>, channel: fn(&Channels) -> &watch::Sender<T>) -> watch::Receiver<T> {
        // Create the whole-mesh view first, because a new view may be one entry ahead of the existing ones.
        let whole = self.view::<Channels>(None);
        let channels = model.map_or(whole, |model| self.view(Some(model)));
        let mut receiver = channel(&channels).subscribe();
        receiver.mark_changed();
        receiver
    }

    pub(crate) fn replicated(&self, model: Option<ModelId>) -> watch::Receiver<Replicated> {
        self.channel(model, |channels| &channels.replicated)
    }
}

impl Log {
    /// The [state](Self::state) and the [extensions](Self::extensions) as of one entry. Reading them one after the
    /// other can mix two models if the default changes in between.
    pub fn replicated(&self) -> watch::Receiver<Replicated> {
        self.published().replicated(self.model())
    }

    /// The state up to the last entry that this node has applied. It may lag behind the leader's.
    pub fn state(&self) -> watch::Receiver<Arc<State>> {
        self.published().channel(self.model(), |channels| &channels.state)
    }

    /// The extensions up to the last entry that this node has applied. They are published before the
    /// [state](Self::state) of the same entry, and only when they change.
    pub fn extensions(&self) -> watch::Receiver<Arc<Extensions>> {
        self.published().channel(self.model(), |channels| &channels.extensions)
    }
}
