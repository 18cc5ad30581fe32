//! The state that a node acts on: normally the replicated state, or a local fork of it while one is set. The log itself
//! never reads a fork.

use super::published::{Published, Subscription, View};
use crate::ids::ModelId;
use crate::state::mesh::MeshState;
use coel_os::sync::lock;
use std::sync::Mutex;

pub(crate) struct Shown {
    published: Published,
    /// The latest replicated state, held back while a fork is published.
    hidden: Mutex<Option<MeshState>>,
}

impl Shown {
    pub fn subscribe(&self) -> Subscription {
        self.published.subscribe()
    }

    /// Publishes `fork`. `None` switches back to the replicated state.
    pub fn set(&self, fork: Option<MeshState>) {
        let mut hidden = lock(&self.hidden);
        if fork.is_some() {
            hidden.get_or_insert_with(|| MeshState::clone(&self.published.get()));
        }
        let Some(next) = fork.or_else(|| hidden.take()) else { return };
        if next != *self.published.get() {
            self.published.set(next);
        }
    }
}

impl View for Shown {
    fn new(state: &MeshState, _: Option<ModelId>) -> Self {
        Self { published: Published::new(state.clone()), hidden: Mutex::default() }
    }

    fn publish(&self, state: &MeshState) {
        match &mut *lock(&self.hidden) {
            Some(hidden) => hidden.clone_from(state),
            None => self.published.set(state.clone()),
        }
    }

    fn has_readers(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_hides_new_entries_until_it_is_dropped_and_never_reaches_the_log() {
        let at = |revision| MeshState { revision, ..MeshState::default() };
        let log = Published::new(at(1));
        let shown = log.subscribe().view::<Shown>(None);
        let revisions = || (log.get().revision, shown.subscribe().watch().borrow().revision);
        shown.set(Some(at(100)));
        assert_eq!(revisions(), (1, 100));
        log.set(at(2));
        shown.set(Some(at(101)));
        assert_eq!(revisions(), (2, 101));
        shown.set(None);
        assert_eq!(revisions(), (2, 2));
        log.set(at(3));
        assert_eq!(revisions(), (3, 3));
    }
}
