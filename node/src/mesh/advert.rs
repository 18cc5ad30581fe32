//! What members say of themselves, as gossip carries it.
//!
//! An advert describes the node as a whole, and has a part for each registered model (`models`). [`OwnOffer`] holds what this
//! node says, [`publish`] sends it, and `heard` keeps what the others have said.

pub(super) mod activity;
mod compat;
pub(crate) mod direct;
pub(super) mod heard;
pub(super) mod models;
mod own;
mod publisher;
pub(super) mod work;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use coel_base::text::{abridged, single_line};
use coel_gossip::{FACTS_BYTES_MAX, Multiaddr, PeerView};
use coel_store::{Bounds, MeshId, NodeId, Progress, cbor};
use serde::{Deserialize, Serialize};

pub use self::compat::{Facts, about, allowance_of, offer_of, trunk_accepts_of};
use super::admission::handshake::ADDRESSES_MAX;
use super::api_address::ApiAddress;
use super::members::parse_addresses;
use crate::budget::{Offer, StageOffer};
use crate::catalog::work::Step;
use crate::placement::Allowance;
use crate::placement::models::NodeBudget;
use models::ModelAdverts;
pub(crate) use models::{Basis, ModelAdvert};
pub use own::OwnOffer;
pub use publisher::publish;

/// What a member says of itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Advert {
    pub(crate) offer: Offer,
    /// How far its log has got; of which mesh, and which node's it is. Older releases send `log`, with another kind of
    /// digest, and each side would take the other's for a divergence.
    #[serde(default, rename = "log2")]
    log: Option<(MeshId, NodeId, Progress)>,
    /// Its log is not what it was, so it has no vote. Older versions do not say.
    #[serde(default)]
    has_lost_log: bool,
    /// The versions that it speaks. Older releases do not say.
    #[serde(default)]
    speaks: Option<String>,
    #[serde(default)]
    about: About,
    /// Where it listens, if the log may not tell the others: see `publisher::unlogged`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    addresses: Vec<String>,
    /// What outside load leaves of its offer. Absent without load, and from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    allowance: Option<Allowance>,
    /// The precisions that its trunk may change to. Absent if the trunk is fixed, and from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    trunk_accepts: Option<Bounds>,
    /// Absent until it has measured its devices, and if it only stores weights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stage_offer: Option<StageOffer>,
    /// One for each device that runs a stage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    stage_loads: Vec<StageLoad>,
    /// Absent if it takes no requests, and from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    api: Option<ApiAddress>,
    /// The memory that its models share. Absent from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    budget: Option<NodeBudget>,
    /// This is the last advert of a node that shuts down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_last: bool,
    /// The long steps that it is taking.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    work: Vec<Step>,
    /// For a model that is listed here, this replaces the offer and what belongs to it.
    #[serde(default)]
    models: ModelAdverts,
}

impl Advert {
    /// What applies to a model without a part of its own.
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

/// What entry nodes need to know of a stage to choose among replicas.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StageLoad {
    pub device: u8,
    /// Its kernel class.
    pub class: String,
    /// The requests that it holds. Older releases cannot decode an advert without this.
    pub sessions: u16,
    /// Its KV pool, which may have grown beyond the offer.
    pub kv_tokens: u64,
    /// For each entry node, its requests here and the tokens of their prompts.
    pub entries: Vec<(NodeId, u16, u32)>,
    /// What a decoded token and a token of a prompt take on an idle machine.
    pub step_us: u32,
    pub prefill_us: u32,
    /// Whether each of its experts is loaded, here or on a live node.
    pub has_experts: bool,
    /// As in [`coel_pipeline::Candidate`].
    pub calls_peers: bool,
    pub expert_loss: u16,
    pub kv_bits: u8,
}

/// What a member says for people to read. Nothing is planned by it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct About {
    /// The release of coel that it runs.
    pub release: String,
    /// How much of the memory that it offers is a GPU's.
    pub vram_bytes: Option<u64>,
    /// Seconds since it measured its speed.
    pub speed_age_s: Option<u64>,
}

/// Most characters of a peer's release that are shown.
const RELEASE_CHARS_MAX: usize = 32;

/// A member's facts as gossip carries them.
pub(crate) fn encode(facts: &Advert) -> bytes::Bytes {
    cbor::to_vec(facts).expect("facts are plain data").into()
}

pub(crate) fn decode(view: &PeerView) -> Option<Advert> {
    decoded(view).as_deref().cloned()
}

/// Keeps the latest adverts decoded. Gossip publishes the same bytes again with every round trip that it measures.
fn decoded(view: &PeerView) -> Option<Arc<Advert>> {
    const KEPT: usize = 32;
    static LATEST: Mutex<VecDeque<(bytes::Bytes, Arc<Advert>)>> = Mutex::new(VecDeque::new());
    let (bytes, mut latest) = (view.facts.as_ref()?, LATEST.lock().unwrap_or_else(PoisonError::into_inner));
    if let Some((_, facts)) = latest.iter().find(|(known, _)| known.as_ptr_range() == bytes.as_ptr_range()) {
        return Some(facts.clone());
    }
    let facts = Arc::new(cbor::from_slice::<Advert>(bytes, FACTS_BYTES_MAX).ok()?);
    latest.truncate(KEPT - 1);
    latest.push_front((bytes.clone(), facts.clone()));
    Some(facts)
}

/// Where a peer's API listens.
pub(super) fn api_of(view: &PeerView) -> Option<ApiAddress> {
    decoded(view)?.api
}

/// Which node's log a peer has, and how far it has got; `None` until it has said so.
pub fn log_of(view: &PeerView) -> Option<(MeshId, NodeId, Progress)> {
    decoded(view)?.log
}

/// Whether a peer has said that its log is not what it was.
pub fn has_lost_log(view: &PeerView) -> bool {
    decoded(view).is_some_and(|facts| facts.has_lost_log)
}

/// The versions that a peer speaks, as [`formats`] lists them, if it has said anything. Older releases say no versions.
pub fn spoken_by(view: &PeerView) -> Option<String> {
    decoded(view).map(|facts| facts.speaks.clone().unwrap_or_else(|| "older versions".into()))
}

/// The release that a peer runs.
pub(crate) fn release_of(view: &PeerView) -> Option<String> {
    Some(decoded(view)?.about.release.chars().filter(char::is_ascii_graphic).take(RELEASE_CHARS_MAX).collect())
}

/// A problem that a peer reports, as short and printable text.
pub(super) fn printable_problem(said: &str) -> String {
    single_line(&abridged(said, 2 * own::PROBLEM_CHARS_MAX)).into_owned()
}

/// Addresses of a peer that this node's log may lack. Any member passes them on.
pub fn addresses_of(view: &PeerView) -> Vec<Multiaddr> {
    let mut said = decoded(view).map(|facts| facts.addresses.clone()).unwrap_or_default();
    said.truncate(ADDRESSES_MAX);
    parse_addresses(&said)
}

#[cfg(test)]
mod tests {
    use coel_store::Precision;

    use super::*;
    use crate::mesh::admission::formats;

    #[test]
    fn facts_are_read_as_they_were_told_and_what_is_not_understood_says_nothing() {
        let offer =
            Offer { memory_bytes: 7, disk_bytes: Some(1 << 40), trunk: Some(Precision::Q4), ..Offer::default() };
        let log = Some((MeshId([1; 16]), NodeId(3), Progress::default()));
        let facts = Advert { offer, log, has_lost_log: true, speaks: Some(formats::spoken()), ..Advert::default() };
        assert_eq!(cbor::from_slice::<Advert>(&encode(&facts), FACTS_BYTES_MAX).unwrap(), facts);
        assert!(cbor::from_slice::<Advert>(b"nonsense", FACTS_BYTES_MAX).is_err());
    }
}
