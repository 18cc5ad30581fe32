//! The origin of a stage's input rows, which is part of the stage's cache keys.

use coel_common::rounding::WirePrecision;

use super::{
    Lineage, digest,
    fingerprint::{Fingerprint, take},
    handle,
};

/// The 256-bit form of a [`Lineage`], with the predicted loss of its rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    pub(super) rows: Fingerprint,
    /// The predicted loss of the upstream layers under their current precision plans. It can differ from `rows.loss` if
    /// the rows came from a cache.
    pub(super) present_loss: u64,
}

/// The lineage and provenance that rows have after they were rounded to `precision` between two stages. The rounding
/// enters the `basis` too, so no tolerance lets exact and rounded rows share pages.
pub fn after_rounding(
    precision: WirePrecision,
    lineage: Lineage,
    provenance: Option<Provenance>,
) -> (Lineage, Option<Provenance>) {
    if precision == WirePrecision::Exact || lineage == Lineage::UNCACHEABLE {
        return (lineage, provenance);
    }
    let id = digest(&[b"rounded", precision.to_string().as_bytes()]);
    let rounding = Fingerprint { id, basis: id, ..Fingerprint::default() };
    let provenance = provenance.map(|it| Provenance { rows: it.rows.then(&rounding, &[0; 32]), ..it });
    (Lineage(handle(&[&lineage.0.to_le_bytes(), &id])), provenance)
}

impl Provenance {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.present_loss.to_le_bytes().to_vec();
        self.rows.encode(&mut bytes);
        bytes
    }

    /// The inverse of [`encode`](Self::encode). `None` if `bytes` has the wrong length.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let present_loss = u64::from_le_bytes(take(&mut bytes)?);
        let rows = Fingerprint::decode(&mut bytes)?;
        bytes.is_empty().then_some(Self { rows, present_loss })
    }
}

/// The origin of a request's input, and the session's options that affect its rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Input {
    /// `None` if rows computed from this input must not be cached.
    pub(super) provenance: Option<Provenance>,
    pub(super) options: [u8; 32],
    /// Whether this identity means the same in every process. Pages may be stored on disk only if it does.
    pub(super) is_stable: bool,
}

impl Input {
    pub(crate) const UNCACHEABLE: Self = Self { provenance: None, options: [0; 32], is_stable: false };
    pub(crate) const TOKENS: Self = Self::stable(Provenance { rows: Fingerprint::TOKENS, present_loss: 0 });

    const fn stable(provenance: Provenance) -> Self {
        Self { provenance: Some(provenance), options: [0; 32], is_stable: true }
    }

    /// The input for rows from a previous stage. If `provenance` is `None`, the request cannot use the disk tier, and
    /// matches only in-memory pages with the same `lineage`.
    pub(crate) fn rows(lineage: Lineage, provenance: Option<Provenance>) -> Self {
        match provenance {
            _ if lineage == Lineage::UNCACHEABLE => Self::UNCACHEABLE,
            Some(provenance) => Self::stable(provenance),
            None => {
                let id = digest(&[b"lineage", &lineage.0.to_le_bytes()]);
                let rows = Fingerprint { id, basis: id, ..Fingerprint::default() };
                Self { provenance: Some(Provenance { rows, present_loss: 0 }), ..Self::UNCACHEABLE }
            }
        }
    }

    /// Hashes a session option into the input's identity. `UNCACHEABLE` stays unchanged.
    pub(crate) fn under(self, option: &str, value: &[u8]) -> Self {
        match self.provenance {
            Some(_) => Self { options: digest(&[&self.options, option.as_bytes(), value]), ..self },
            None => self,
        }
    }
}
