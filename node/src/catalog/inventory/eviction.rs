//! The order in which a node deletes blobs when a model needs disk space. The blobs that are easiest to replace go
//! first.

use super::ledger::Judged;

/// The spare blobs that a step may delete.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Reach {
    /// Spare blobs other than disk replicas and a ladder's fallback rung.
    Surplus,
    /// Like `Surplus`, plus disk replicas. Loading the model and keeping last copies both take priority over replicas.
    Replicas,
    /// Only disk replicas and fallback rungs.
    Protected,
    /// All spare blobs, including last copies that can be downloaded or derived again.
    All,
}

impl Reach {
    pub fn covers(self, blob: &Judged, is_replica: bool) -> bool {
        match self {
            Self::Surplus => !blob.is_fallback && !is_replica,
            Self::Replicas => !blob.is_fallback,
            Self::Protected => blob.is_fallback || is_replica,
            Self::All => true,
        }
    }
}

/// Whose blobs a step deletes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Victim {
    /// Files that no model uses, and this model's blobs that peers serve. They are deleted only to stay within
    /// `--disk`.
    Served,
    /// The model's blobs that peers promise to keep.
    Own,
    Others,
}

/// The steps of an eviction, first to last.
pub(crate) const ORDER: [(Victim, Reach); 8] = [
    (Victim::Served, Reach::Surplus),
    (Victim::Own, Reach::Surplus),
    (Victim::Others, Reach::Surplus),
    (Victim::Served, Reach::Replicas),
    (Victim::Others, Reach::Replicas),
    (Victim::Own, Reach::Protected),
    (Victim::Served, Reach::All),
    (Victim::Own, Reach::All),
];

/// The situation before a step of [`ORDER`].
pub(crate) struct Shortage {
    pub is_ladder: bool,
    /// Whether the weights fit `--disk`, so that the shortage comes from a full file system.
    pub fits_budget: bool,
    /// Whether the space is needed only to raise precisions.
    pub only_raises: bool,
    pub spares_last_copies: bool,
}

impl Shortage {
    pub fn allows(&self, victim: Victim, reach: Reach) -> bool {
        match reach {
            Reach::Surplus => victim != Victim::Own || self.is_ladder || self.fits_budget,
            // Do not delete a copy of the lowest rung just to make room for a higher rung.
            _ if self.is_ladder && self.fits_budget && self.only_raises => false,
            Reach::Replicas | Reach::Protected => true,
            Reach::All => !self.spares_last_copies,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_higher_rung_displaces_no_replica_from_a_full_file_system() {
        let furthest = |fits_budget, only_raises, spares_last_copies| {
            let shortage = Shortage { is_ladder: true, fits_budget, only_raises, spares_last_copies };
            ORDER.into_iter().rfind(|(victim, reach)| shortage.allows(*victim, *reach)).unwrap().1
        };
        assert_eq!(furthest(true, true, false), Reach::Surplus);
        assert_eq!(furthest(true, false, false), Reach::All);
        assert_eq!(furthest(false, true, true), Reach::Protected);
    }
}
