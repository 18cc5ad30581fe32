//! What an engine returns.

use std::collections::BTreeSet;

use coel_weights::slices::Precision;

use super::lineage::Lineage;
use crate::{lossy::ReducedRows, nn::router::Route};

/// What came of an expert call.
#[derive(Clone, Debug, PartialEq)]
pub struct Computed {
    /// One row for each row index of the call, in its order.
    pub outputs: Vec<f32>,
    /// The CPU's kernel class and precisions, where the CPU computed experts that a GPU does not hold.
    pub cpu_class: Option<String>,
}

/// For each layer and row its routes, ascending by expert; nothing for a layer without experts.
pub type Routes = Vec<Vec<Vec<Route>>>;

/// What an advance brought, and what it took.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Advanced {
    /// As wanted: `[vocab]`, `[n, vocab]`, or one for each token of the shortlist.
    pub logits: Vec<f32>,
    /// The tokens that the logits belong to, ascending, where they are not all. Only for `Want::Top`.
    pub shortlist: Option<Vec<u32>>,
    /// Of the tokens, those that were found in the prefix cache and not computed.
    pub cached_tokens: usize,
    /// (row, expert) pairs computed on this machine.
    pub pairs_here: u64,
    /// At which precisions.
    pub precisions: BTreeSet<Precision>,
    /// (row, expert) pairs computed elsewhere.
    pub pairs_elsewhere: u64,
    /// Kernel classes and precisions of everything else that computed, each once: other machines, and the CPU where it
    /// computes experts that a GPU does not hold.
    pub classes: Vec<String>,
}

/// What computed some rows, as [`Advanced`] names it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    pub precisions: BTreeSet<Precision>,
    pub classes: Vec<String>,
}

impl Origin {
    pub fn add(&mut self, other: &Self) {
        self.precisions.extend(&other.precisions);
        self.classes
            .extend(other.classes.iter().filter(|class| !self.classes.contains(class)).cloned().collect::<Vec<_>>());
    }
}

impl Advanced {
    pub(crate) fn add(&mut self, other: &Self) {
        self.pairs_here += other.pairs_here;
        self.pairs_elsewhere += other.pairs_elsewhere;
        self.cached_tokens += other.cached_tokens;
        self.add_origin(&other.origin());
    }

    pub(crate) fn origin(&self) -> Origin {
        Origin { precisions: self.precisions.clone(), classes: self.classes.clone() }
    }

    /// Names what computed rows that this advance goes on from.
    pub(crate) fn add_origin(&mut self, origin: &Origin) {
        self.precisions.extend(&origin.precisions);
        origin.classes.iter().for_each(|class| self.note_class(class.clone()));
    }

    pub(crate) fn note_class(&mut self, class: String) {
        if !self.classes.contains(&class) {
            self.classes.push(class);
        }
    }
}

/// The result of [`StageSession::resume`](super::stage::StageSession::resume).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resumed {
    /// The number of leading tokens that the stage need not compute.
    pub held: usize,
    /// How many of them were just found in the prefix cache.
    pub cached: usize,
    /// Of the held rows or, if there are none, of those that the stage would compute now.
    pub lineage: Lineage,
    /// What computed the held rows, as far as it is known.
    pub origin: Origin,
}

/// The result of [`StageSession::run`](super::stage::StageSession::run).
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Ran {
    /// It has logits only on the last stage.
    pub advanced: Advanced,
    /// `[tokens, residual_width]`, or nothing on the last stage.
    pub rows: Vec<f32>,
    /// Of all rows that the session has returned or held since it was resumed.
    pub lineage: Lineage,
    /// The chosen experts, if the run had a single token.
    pub routes: Routes,
    pub(super) reduced: ReducedRows,
}
