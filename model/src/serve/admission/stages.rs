//! Admission on the stages of a pipeline.
//!
//! A request holds pages on several engines, so two requests can each hold what the other waits for. All stages order
//! requests by the same priority, and none takes pages from an older request for a younger one. The oldest request
//! therefore keeps its pages and eventually gets the rest, on every stage (wound-wait).

use std::mem;

use super::{Admission, Found, Origin, RequestId, Sequence, SessionId, Tail};
use crate::serve::{images::cache_tokens, lineage::Input, requests::Resume};

/// An engine's place in a pipeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// It runs all layers.
    Whole,
    /// The first stage. Its input is tokens, so it can recompute a session.
    First,
    /// A later stage. Its input is hidden rows, which it has only for a session's open request.
    Later,
}

/// The prefix that a resumed session holds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) tokens: usize,
    /// The part of `tokens` that was just found in the prefix cache.
    pub(crate) cached: usize,
    /// The page key that all its rows were computed under or, if it has no rows, the key that new rows would get.
    pub(crate) key: Option<u64>,
    pub(crate) origin: Origin,
}

impl Admission {
    /// The page key that covers all of a session's stored rows. `None` if there are no rows or no such key.
    fn joint_key(&self, sequence: &Sequence) -> Option<u64> {
        self.keys.join(sequence.stored_keys(self.pages.page_tokens())?)
    }

    pub(crate) fn with_role(self, role: Role) -> Self {
        Self { role, ..self }
    }

    /// Whether the session is still in a batch, even if its request was cancelled.
    pub(crate) fn is_in_batch(&self, session: SessionId) -> bool {
        self.sequences.get(&session).is_some_and(|sequence| sequence.in_batch)
    }

    /// Sets a session to the longest prefix of `resume.tokens` that the session itself or the prefix cache holds. The
    /// session must not be in a batch or have a request.
    pub(crate) fn resume(&mut self, resume: &Resume, arrangement: u64) -> Held {
        let Resume { session, capacity, terms, tokens, images } = resume;
        let page_tokens = self.pages.page_tokens();
        let mut sequence = self.sequences.remove(session).unwrap_or_default();
        sequence.capacity = *capacity;
        sequence.priority = terms.priority;
        sequence.expected = tokens.len() + 1;
        sequence.is_memory_only |= !terms.is_stored;
        sequence.images = images.clone();
        sequence.owner = terms.owner;
        let common = sequence.tokens.iter().zip(tokens).take_while(|(old, new)| old == new).count();
        self.truncate(&mut sequence, common);
        sequence.floor = None;
        sequence.cache_pages(&mut self.pages);

        sequence.usable = self.keys.usable(terms.upstream, arrangement);
        let keyed = cache_tokens(tokens, images, terms.owner, page_tokens);
        let Found { tables: mut table, arrangements, matched, .. } =
            self.pages.find(&keyed, &sequence.arrangements, &sequence.usable);
        sequence.matched = matched;
        let found = table.pages().len();
        let cached = (found * page_tokens).saturating_sub(sequence.stored);
        if cached > 0 {
            mem::swap(&mut table, &mut sequence.table);
            sequence.arrangements = arrangements;
            sequence.stored = found * page_tokens;
            sequence.tail = Tail::Empty;
            sequence.only_cached = true;
        }
        // `table` is now the one that the session does not keep.
        self.pages.cut(&mut table, 0);
        self.note_release();
        sequence.arrangements.truncate(sequence.stored / page_tokens);
        sequence.tokens = tokens[..sequence.stored].to_vec();

        let mut origin = self.pages.origin_of(&sequence.table.pages()[..sequence.arrangements.len()]);
        if let Tail::Of(_, of_tail) = &sequence.tail {
            origin.add(of_tail);
        }
        let key = match sequence.stored {
            0 => (terms.upstream != Input::UNCACHEABLE).then_some(sequence.usable[0]),
            _ => self.joint_key(&sequence),
        };
        let held = Held { tokens: sequence.stored, cached, key, origin };
        self.sequences.insert(*session, sequence);
        held
    }

    /// A session's page table and the page key that all its rows share, provided that it stores its first `tokens`
    /// positions.
    pub(crate) fn stored(&self, session: SessionId, tokens: usize) -> Option<(&[u32], Option<u64>)> {
        let sequence = self.sequences.get(&session).filter(|sequence| sequence.stored >= tokens)?;
        Some((sequence.table.pages(), self.joint_key(sequence)))
    }

    /// The requests that [`admit`](Self::admit) ended because their sessions lack earlier positions.
    pub(crate) fn take_evicted(&mut self) -> Vec<RequestId> {
        mem::take(&mut self.evicted)
    }

    /// Prepares a session for its turn in `admit`. Returns false if its request is evicted.
    pub(super) fn can_continue(&mut self, sequence: &mut Sequence) -> bool {
        if self.role == Role::Later {
            // A later stage has no input rows from which to recompute the positions that it lacks.
            let evicted = sequence.request.take_if(|request| sequence.stored < request.past);
            let Some(request) = evicted else { return true };
            self.evicted.push(request.id);
            self.note_release();
            return false;
        }
        // Release the cached pages so that they do not block other sessions. Admission reacquires or recomputes them.
        if mem::take(&mut sequence.only_cached) {
            self.pages.cut(&mut sequence.table, 0);
            sequence.stored = 0;
            self.note_release();
        }
        true
    }
}
