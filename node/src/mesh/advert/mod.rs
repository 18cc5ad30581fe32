//! Defines the advert, the state that each member publishes through gossip.
//!
//! An advert describes the node as a whole, and has a section for each registered model (`models`). [`OwnOffer`] holds
//! this node's advert, [`publish`] sends it, and `heard` caches those of other members. `api_address` finds the
//! other members' API addresses in them.

pub(super) mod activity;
pub(crate) mod api_address;
pub mod cadence;
pub(super) mod clears;
mod decoding;
pub(crate) mod direct;
pub(super) mod heard;
mod measured;
pub(super) mod models;
mod own;
mod publisher;
pub(super) mod work;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use clears::Clears;
use coel_base::text::{abridged, single_line};
use coel_gossip::{Multiaddr, PeerView};
use coel_os::sync::lock;
use coel_placement::Allowance;
use coel_placement::budget::{Offer, StageOffer};
use coel_placement::models::NodeBudget;
use coel_store::{Bounds, MeshId, ModelId, NodeId, Progress, cbor};
use decoding::DecodedAdverts;
pub(crate) use measured::Decoded;
use models::ModelAdverts;
pub(crate) use models::{Basis, EncoderAdvert, ModelAdvert};
pub(crate) use own::{ModelOffer, OwnOffer};
pub(crate) use publisher::publish;
use serde::{Deserialize, Serialize};

use self::api_address::ApiAddress;
use super::admission::formats;
use super::admission::handshake::ADDRESSES_MAX;
use super::membership::members::parse_addresses;
use crate::catalog::work::Step;

/// A member's self-reported state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Advert {
    pub(crate) offer: Offer,
    /// The member's mesh, node id and log progress. It is serialized as `log2`, because older releases send a different
    /// kind of digest as `log`. With a shared name, each release would mistake the other's digest for a divergence.
    #[serde(default, rename = "log2")]
    log: Option<(MeshId, NodeId, Progress)>,
    /// Its log was lost or rolled back, so it may not vote. Absent from older releases.
    #[serde(default)]
    has_lost_log: bool,
    /// Its protocol and format versions. Absent from older releases.
    #[serde(default)]
    speaks: Option<String>,
    #[serde(default)]
    about: About,
    /// Listen addresses that the log may not have: see `publisher::unlogged`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    addresses: Vec<String>,
    /// The part of the member's offer that other programs leave available. Absent if other programs cause no load, and
    /// in adverts of older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    allowance: Option<Allowance>,
    /// The precisions that its trunk may change to. Absent if the trunk is fixed, and from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trunk_accepts: Option<Bounds>,
    /// Absent until the member has measured its devices, and always absent for a store-only member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stage_offer: Option<StageOffer>,
    /// One for each device that runs a stage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    stage_loads: Vec<StageLoad>,
    /// Absent if the member accepts no API requests, and in adverts of older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    api: Option<ApiAddress>,
    /// The memory that its models share. Absent from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    budget: Option<NodeBudget>,
    /// This is the last advert of a node that shuts down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_last: bool,
    /// The progress of its long-running tasks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    work: Vec<Step>,
    /// The number of the last `coel cache clear` that it has carried out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cache_clear: Option<u64>,
    /// The same for clears of one model's entries.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    model_clears: BTreeMap<ModelId, u64>,
    /// For a model that is listed here, this overrides the node-wide offer and its related fields.
    #[serde(default)]
    models: ModelAdverts,
}

impl Advert {
    /// The advert without the fields that come from the log.
    fn of(own: &OwnOffer, models: ModelAdverts) -> Self {
        let mut offer = Offer::clone(&own.get());
        // Remove the holdings of models that have their own section. Any that remain belong to an import whose model is
        // about to be registered.
        offer.holds.take_if(|holds| models.each.contains_key(&holds.model()));
        offer.complete_models.retain(|id| !models.each.contains_key(id));
        let clears = own.cache_clears();
        Self {
            offer,
            speaks: Some(formats::spoken()),
            about: own.about(),
            allowance: Some(*own.allowance().borrow()).filter(|allowance| *allowance != Allowance::default()),
            trunk_accepts: own.trunk_accepts(),
            stage_offer: own.base().stage_offer().as_deref().cloned(),
            stage_loads: own.base().stage_loads(),
            api: own.api(),
            cache_clear: Some(clears.all).filter(|number| *number > 0),
            model_clears: clears.models,
            budget: Some(own.budget()),
            work: work::shown(own.work().steps()),
            models,
            ..Self::default()
        }
    }

    fn cache_clears(&self) -> Clears {
        Clears { all: self.cache_clear.unwrap_or(0), models: self.model_clears.clone() }
    }

    /// The node-wide values, which apply to a model without its own section.
    fn whole(&self) -> ModelAdvert {
        ModelAdvert {
            offer: Arc::new(self.offer.clone()),
            allowance: self.allowance.unwrap_or_default(),
            trunk_accepts: self.trunk_accepts,
            stage_offer: self.stage_offer.clone(),
            stage_loads: self.stage_loads.clone(),
            vram_bytes: self.about.vram_bytes,
            speed_age_s: self.about.speed_age_s,
            ..ModelAdvert::default()
        }
    }
}

/// A stage's load and speed, by which entry nodes choose among replicas.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StageLoad {
    pub device: u8,
    /// Its kernel class.
    pub class: String,
    /// The number of its open requests. Older releases cannot decode an advert without this field.
    pub sessions: u16,
    /// The capacity of the stage's KV pool in tokens, which may have grown beyond the size in the node's offer.
    pub kv_tokens: u64,
    /// For each entry node, the number of its requests on this stage and the tokens of their prompts.
    pub entries: Vec<(NodeId, u16, u32)>,
    /// Time per decoded token and per prefilled token on an idle machine.
    pub step_us: u32,
    pub prefill_us: u32,
    /// Whether each of its experts is loaded, here or on a live node.
    pub has_experts: bool,
    /// As in [`coel_pipeline::Candidate`].
    pub calls_peers: bool,
    pub expert_loss: u16,
    pub kv_bits: u8,
    /// Whether it pages experts from disk.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub pages: bool,
}

/// Display-only information about a member. The planner does not use it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct About {
    /// The release of coel that it runs.
    pub release: String,
    /// The part of its offered memory that is on a GPU.
    pub vram_bytes: Option<u64>,
    /// Seconds since it measured its speed.
    pub speed_age_s: Option<u64>,
}

/// Maximum displayed length of a peer's release.
const RELEASE_CHARS_MAX: usize = 32;

/// Encodes an advert for gossip.
pub(crate) fn encode(facts: &Advert) -> bytes::Bytes {
    cbor::to_vec(facts).expect("facts are plain data").into()
}

pub(crate) fn decode(view: &PeerView) -> Option<Advert> {
    decoded(view).as_deref().cloned()
}

fn decoded(view: &PeerView) -> Option<Arc<Advert>> {
    static CACHE: Mutex<DecodedAdverts> = Mutex::new(DecodedAdverts::new());
    lock(&CACHE).get(view.started_ms, view.facts.as_ref()?, Instant::now())
}

/// The address of a peer's API.
pub(super) fn api_of(view: &PeerView) -> Option<ApiAddress> {
    decoded(view)?.api
}

/// The mesh, node id and progress of a peer's log; `None` until it has advertised them.
pub(crate) fn log_of(view: &PeerView) -> Option<(MeshId, NodeId, Progress)> {
    decoded(view)?.log
}

/// Whether a peer reports that its log was lost or rolled back.
pub(crate) fn has_lost_log(view: &PeerView) -> bool {
    decoded(view).is_some_and(|facts| facts.has_lost_log)
}

/// A peer's versions, as `formats::spoken` lists them; `None` without an advert. Older releases report no versions.
pub(crate) fn spoken_by(view: &PeerView) -> Option<String> {
    decoded(view).map(|facts| facts.speaks.clone().unwrap_or_else(|| "older versions".into()))
}

/// The release that a peer runs.
pub(crate) fn release_of(view: &PeerView) -> Option<String> {
    Some(decoded(view)?.about.release.chars().filter(char::is_ascii_graphic).take(RELEASE_CHARS_MAX).collect())
}

/// Shortens and sanitizes a problem that a peer reports.
pub(super) fn printable_problem(said: &str) -> String {
    single_line(&abridged(said, 2 * own::PROBLEM_CHARS_MAX)).into_owned()
}

/// A peer's advertised addresses, which this node's log may lack. They arrive through any member's gossip.
pub(crate) fn addresses_of(view: &PeerView) -> Vec<Multiaddr> {
    let mut said = decoded(view).map(|facts| facts.addresses.clone()).unwrap_or_default();
    said.truncate(ADDRESSES_MAX);
    parse_addresses(&said)
}

#[cfg(test)]
mod tests {
    use coel_gossip::membership::message::FACTS_BYTES_MAX;
    use coel_store::Precision;

    use super::*;
    use crate::mesh::admission::formats;

    #[test]
    fn advert_round_trips_and_garbage_is_rejected() {
        let offer =
            Offer { memory_bytes: 7, disk_bytes: Some(1 << 40), trunk: Some(Precision::Q4), ..Offer::default() };
        let log = Some((MeshId([1; 16]), NodeId(3), Progress::default()));
        let facts = Advert { offer, log, has_lost_log: true, speaks: Some(formats::spoken()), ..Advert::default() };
        assert_eq!(cbor::from_slice::<Advert>(&encode(&facts), FACTS_BYTES_MAX).unwrap(), facts);
        assert!(cbor::from_slice::<Advert>(b"nonsense", FACTS_BYTES_MAX).is_err());
    }
}
