//! The results that an engine returns.

use std::collections::BTreeSet;

use coel_common::router::Route;
use coel_weights::slices::Precision;

use super::{lineage::Lineage, prompt_watch::Lookup};
use crate::lossy::ReducedRows;

/// The result of an expert call.
#[derive(Clone, Debug, PartialEq)]
pub struct Computed {
    /// One row for each row index of the call, in its order.
    pub outputs: Vec<f32>,
    /// The CPU's kernel class and precisions, if it computed experts that the GPU does not hold.
    pub cpu_class: Option<String>,
}

/// Routes by layer and row, sorted by expert. Empty for a dense layer.
pub type Routes = Vec<Vec<Vec<Route>>>;

/// The logits and statistics of an advance.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Advanced {
    /// Depending on `Want`: `[vocab]`, `[n, vocab]`, or one per token of the shortlist.
    pub logits: Vec<f32>,
    /// The token ids of `logits`, ascending, if those are a subset of the vocabulary. Only for `Want::Top`.
    pub shortlist: Option<Vec<u32>>,
    /// Tokens found in the prefix cache.
    pub cached_tokens: usize,
    /// (row, expert) pairs computed on this machine.
    pub pairs_here: u64,
    /// Precisions of the experts computed on this machine.
    pub precisions: BTreeSet<Precision>,
    /// (row, expert) pairs computed on other nodes.
    pub pairs_elsewhere: u64,
    /// The [hosts](super::expert_source::Share::host) that computed those pairs.
    pub expert_hosts: BTreeSet<u64>,
    /// The distinct kernel classes and precisions of other nodes, and of the CPU under CPU offload.
    pub classes: Vec<String>,
}

/// The precisions and kernel classes that computed some rows, as in [`Advanced`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    pub precisions: BTreeSet<Precision>,
    pub classes: Vec<String>,
}

impl Origin {
    pub(crate) fn add(&mut self, other: &Self) {
        self.precisions.extend(&other.precisions);
        let new_classes: Vec<_> = other.classes.iter().filter(|class| !self.classes.contains(class)).cloned().collect();
        self.classes.extend(new_classes);
    }
}

impl Advanced {
    pub(crate) fn add(&mut self, other: &Self) {
        self.pairs_here += other.pairs_here;
        self.pairs_elsewhere += other.pairs_elsewhere;
        self.expert_hosts.extend(&other.expert_hosts);
        self.cached_tokens += other.cached_tokens;
        self.add_origin(&other.origin());
    }

    pub(crate) fn origin(&self) -> Origin {
        Origin { precisions: self.precisions.clone(), classes: self.classes.clone() }
    }

    /// Adds the origin of the earlier rows that this advance continues from.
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
pub struct Resumed {
    /// The number of leading tokens that the stage need not compute.
    pub held: usize,
    /// The part of `held` that was just found in the prefix cache.
    pub cached: usize,
    /// Lineage of the held rows or, if there are none, of those that the stage would compute now.
    pub lineage: Lineage,
    /// Origin of the held rows, as far as it is known.
    pub origin: Origin,
    pub lookup: Lookup,
}

/// The result of [`StageSession::run`](super::stage::StageSession::run).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ran {
    /// Contains logits only on the last stage.
    pub advanced: Advanced,
    /// The output rows, `[tokens, residual_width]`. Empty on the last stage.
    pub rows: Vec<f32>,
    /// Lineage of all rows that the session has returned or held since it was resumed.
    pub lineage: Lineage,
    /// The chosen experts, if the run had a single token.
    pub routes: Routes,
    pub(super) reduced: ReducedRows,
}
