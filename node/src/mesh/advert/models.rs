//! The per-model part of an advert.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coel_placement::Allowance;
use coel_placement::budget::{Offer, StageOffer};
use coel_placement::models::Demand;
use coel_store::{Bounds, Holdings, ModelId};
use serde::{Deserialize, Serialize};

use super::StageLoad;
use super::activity::Progress;
use super::measured::DecodeAdvert;
use crate::catalog::encoders::EncoderDisk;

/// The load number and memory share for which an offer was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Basis {
    /// Identifies one load of the model into the mesh's memory.
    pub load: u64,
    /// `None` is the whole budget.
    pub share_bytes: Option<u64>,
}

/// A member's disk state, advertised once it has taken a model's inventory.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DiskAdvert {
    /// Space available for further replicas of any model.
    pub room_bytes: u64,
    /// Blobs that its offer lists but whose files are missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<Holdings>,
}

/// A member's state for an embedding model or a vision tower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EncoderAdvert {
    /// The CPU threads that it would compute on.
    pub threads: usize,
    pub is_loaded: bool,
    /// The memory that it keeps set aside because it has run the encoder.
    pub aside_bytes: u64,
}

/// A member's offer to one model, and its activity for it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ModelAdvert {
    #[serde(with = "shared")]
    pub offer: Arc<Offer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub basis: Option<Basis>,
    pub allowance: Allowance,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trunk_accepts: Option<Bounds>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage_offer: Option<StageOffer>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stage_loads: Vec<StageLoad>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vram_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub speed_age_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskAdvert>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoder: Option<EncoderAdvert>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encoder_disk: Option<EncoderDisk>,
    /// The name of each device's kernels. Nodes that call this member's experts include it in their prefix cache keys.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub kernels: BTreeMap<u8, String>,
    /// Whether the member chooses or reports its wire mode by the model's calibration.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_wire_costs: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decode: Option<DecodeAdvert>,
    pub progress: Progress,
    pub demand: Demand,
}

/// Serializes an `Arc<Offer>` as the offer itself.
mod shared {
    use super::{Arc, Deserialize, Offer, Serialize};

    pub fn serialize<S: serde::Serializer>(offer: &Arc<Offer>, to: S) -> Result<S::Ok, S::Error> {
        Offer::serialize(offer, to)
    }

    pub fn deserialize<'a, D: serde::Deserializer<'a>>(from: D) -> Result<Arc<Offer>, D::Error> {
        Offer::deserialize(from).map(Arc::new)
    }
}

impl ModelAdvert {
    /// The advert with its time-dependent fields advanced by `age`.
    pub(super) fn aged(self, age: Duration) -> Self {
        let speed_age_s = self.speed_age_s.map(|said| said.saturating_add(age.as_secs()));
        Self { demand: self.demand.aged(age), speed_age_s, ..self }
    }

    /// Whether the advert was made for the load and share in `wanted`. An advert without a basis counts as made for the
    /// whole budget.
    pub fn is_for(&self, wanted: Basis) -> bool {
        self.offer.store_only || self.basis.map_or(wanted.share_bytes.is_none(), |basis| basis == wanted)
    }

    /// Whether the two adverts differ in anything that affects plans, routes or refusals.
    fn offers_other_than(&self, other: &Self) -> bool {
        self.offer != other.offer
            || self.basis != other.basis
            || self.stage_offer != other.stage_offer
            || self.kernels != other.kernels
            || self.encoder != other.encoder
            || self.demand.kept != other.demand.kept
    }
}

/// A member's adverts for all models. They are numbered, because they arrive both by gossip and directly, in either
/// order.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ModelAdverts {
    /// Random for each run of the node.
    pub run: u32,
    /// Incremented with each change within a run.
    pub serial: u64,
    pub each: BTreeMap<ModelId, ModelAdvert>,
}

impl ModelAdverts {
    /// Whether any model's [offer differs](ModelAdvert::offers_other_than).
    pub(super) fn offers_other_than(&self, other: &Self) -> bool {
        self.each.iter().any(|(id, advert)| other.each.get(id).is_none_or(|other| advert.offers_other_than(other)))
    }

    pub(super) fn is_newer_than(&self, other: &Self) -> bool {
        self.run == other.run && self.serial > other.serial
    }

    /// Drops the least useful list of stored blobs, to make the advert smaller. Returns whether there was one. Without
    /// the list, peers do not know which of that model's blobs this node has, and ask every member for them.
    pub(super) fn shrink(&mut self) -> bool {
        let listed = self.each.iter_mut().filter(|(_, advert)| advert.offer.holds.is_some());
        // Prefer a complete model, whose list is redundant, and then one that is not loaded.
        let least = listed.min_by_key(|(id, advert)| (!advert.offer.has_all_of(**id), advert.basis.is_some()));
        let Some((_, advert)) = least else { return false };
        Arc::make_mut(&mut advert.offer).holds = None;
        if let Some(disk) = &mut advert.disk {
            disk.lost = None;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offer_counts_only_for_its_load_and_share() {
        let basis = |load, share_bytes| Basis { load, share_bytes };
        let mut advert = ModelAdvert::default();
        assert!(advert.is_for(basis(3, None)) && !advert.is_for(basis(3, Some(0))));
        advert.basis = Some(basis(3, Some(10)));
        assert!(advert.is_for(basis(3, Some(10))));
        assert!([basis(4, Some(10)), basis(3, Some(11)), basis(3, None)].iter().all(|other| !advert.is_for(*other)));
        Arc::make_mut(&mut advert.offer).store_only = true;
        assert!(advert.is_for(basis(4, Some(0))));
    }
}
