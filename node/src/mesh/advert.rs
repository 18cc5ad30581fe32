//! What members say of themselves: how gossip carries it, and what this node says.
//!
//! Owns [`OwnOffer`]. Hosting and import set what changes; gossip and the planner read the whole.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use coel_gossip::membership::overlay::FULL_MAX;
use coel_gossip::{Handle, Multiaddr, PeerView};
use coel_store::{Bounds, Log, MeshId, ModelId, NodeId, Precision, Progress, cbor};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::warn;

use super::admission::formats;
use super::admission::handshake::ADDRESSES_MAX;
use super::api_address::ApiAddress;
use super::members::{own_addresses, parse_addresses};
use crate::budget::{Holdings, Offer, StageOffer};
use crate::config::Limits;
use crate::placement::{Allowance, SpeedReport};

/// What a member says of itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Facts {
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
    /// Where it listens, if the log may not tell the others: see [`unlogged`].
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
    pub(crate) stage_offer: Option<StageOffer>,
    /// One for each device that runs a stage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) stage_loads: Vec<StageLoad>,
    /// Absent if it takes no requests, and from older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    api: Option<ApiAddress>,
}

/// What entry nodes need to know of a stage to choose among replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct StageLoad {
    pub device: u8,
    /// Its kernel class.
    pub class: String,
    /// The requests that it holds.
    pub sessions: u16,
    /// Its KV pool, which may have grown beyond the offer.
    pub kv_tokens: u64,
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

/// How long adverts are urgent after the allowance changed. Gossip keeps only the latest advert and its urgency, so one that
/// follows at once must not delay the change.
const ALLOWANCE_URGENT_FOR: Duration = Duration::from_secs(2);

/// Longest encoded facts of a peer that is read; gossip has a bound of its own.
const BYTES_MAX: usize = 16 << 10;

/// A member's facts as gossip carries them.
pub(crate) fn encode(facts: &Facts) -> bytes::Bytes {
    cbor::to_vec(facts).expect("facts are plain data").into()
}

pub(crate) fn decode(view: &PeerView) -> Option<Facts> {
    cbor::from_slice(view.facts.as_ref()?, BYTES_MAX).ok()
}

/// A peer's offer; `None` until it has made one that this version understands.
pub fn offer_of(view: &PeerView) -> Option<Offer> {
    decode(view).map(|facts| facts.offer)
}

/// What outside load leaves of a peer's offer; the default if it reports no load.
pub fn allowance_of(view: &PeerView) -> Allowance {
    decode(view).and_then(|facts| facts.allowance).unwrap_or_default()
}

/// The precisions that a peer's trunk may change to; `None` if it keeps the one that it has.
pub fn trunk_accepts_of(view: &PeerView) -> Option<Bounds> {
    decode(view)?.trunk_accepts
}

/// What a peer offers for stages, once it has said so.
pub(crate) fn stage_offer_of(view: &PeerView) -> Option<Arc<StageOffer>> {
    decode(view)?.stage_offer.map(Arc::new)
}

/// Where a peer's API listens.
pub(super) fn api_of(view: &PeerView) -> Option<ApiAddress> {
    decode(view)?.api
}

/// Which node's log a peer has, and how far it has got; `None` until it has said so.
pub fn log_of(view: &PeerView) -> Option<(MeshId, NodeId, Progress)> {
    decode(view)?.log
}

/// Whether a peer has said that its log is not what it was.
pub fn has_lost_log(view: &PeerView) -> bool {
    decode(view).is_some_and(|facts| facts.has_lost_log)
}

/// The versions that a peer speaks, as [`formats`] lists them, if it has said anything. Older releases say no versions.
pub fn spoken_by(view: &PeerView) -> Option<String> {
    decode(view).map(|facts| facts.speaks.unwrap_or_else(|| "older versions".into()))
}

/// What a peer has said for people, as of now.
pub fn about(view: &PeerView) -> Option<About> {
    let (said, since) = (decode(view)?.about, view.facts_said?.elapsed());
    Some(About {
        release: said.release.chars().filter(char::is_ascii_graphic).take(RELEASE_CHARS_MAX).collect(),
        speed_age_s: said.speed_age_s.map(|age| age.saturating_add(since.as_secs())),
        ..said
    })
}

/// Addresses of a peer that this node's log may lack. Any member passes them on.
pub fn addresses_of(view: &PeerView) -> Vec<Multiaddr> {
    let mut said = decode(view).map(|facts| facts.addresses).unwrap_or_default();
    said.truncate(ADDRESSES_MAX);
    parse_addresses(&said)
}

/// What this node offers. Cloning is cheap; all clones are the same offer.
#[derive(Debug, Clone)]
pub struct OwnOffer {
    offer: Arc<watch::Sender<Arc<Offer>>>,
    vram_bytes: Arc<watch::Sender<Option<u64>>>,
    /// When the speed was measured.
    measured: Arc<OnceLock<Instant>>,
    allowance: Arc<watch::Sender<Allowance>>,
    trunk_bounds: Bounds,
    stage_offer: Arc<watch::Sender<Option<Arc<StageOffer>>>>,
    stage_loads: Arc<watch::Sender<Vec<StageLoad>>>,
    is_trunk_fixed: Arc<AtomicBool>,
    api: Arc<OnceLock<ApiAddress>>,
}

impl OwnOffer {
    /// The offer of a node that knows no model yet.
    pub fn new(limits: &Limits) -> Self {
        let offer = Offer {
            memory_bytes: limits.memory_bytes,
            disk_bytes: limits.disk_bytes,
            kv_tokens: limits.kv_tokens as u64,
            kv: Some(limits.kv),
            accepts: limits.experts,
            ..Offer::default()
        };
        Self {
            offer: Arc::new(watch::Sender::new(Arc::new(offer))),
            vram_bytes: Arc::new(watch::Sender::new(limits.vram_bytes)),
            measured: Arc::default(),
            allowance: Arc::new(watch::Sender::new(Allowance::default())),
            trunk_bounds: limits.trunk,
            stage_offer: Arc::default(),
            stage_loads: Arc::default(),
            is_trunk_fixed: Arc::default(),
            api: Arc::default(),
        }
    }

    /// What this node says for people.
    pub fn about(&self) -> About {
        let speed_age_s = self.measured.get().map(|at| at.elapsed().as_secs());
        About { release: env!("CARGO_PKG_VERSION").into(), vram_bytes: *self.vram_bytes.borrow(), speed_age_s }
    }

    /// The offer now.
    pub fn get(&self) -> Arc<Offer> {
        self.offer.borrow().clone()
    }

    /// Tells when the offer changes.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Offer>> {
        self.offer.subscribe()
    }

    /// What outside load leaves of the offer, now and as it changes.
    pub fn allowance(&self) -> watch::Receiver<Allowance> {
        self.allowance.subscribe()
    }

    /// Publishes the allowance, and returns whether it changed.
    pub(crate) fn set_allowance(&self, allowance: Allowance) -> bool {
        self.allowance.send_if_modified(|current| std::mem::replace(current, allowance) != allowance)
    }

    /// The precisions that this node's trunk may change to; `None` if it keeps the one that it has.
    pub fn trunk_accepts(&self) -> Option<Bounds> {
        (!self.is_trunk_fixed.load(Ordering::Acquire)).then_some(self.trunk_bounds)
    }

    /// What this node offers for stages.
    pub(crate) fn stage_offer(&self) -> Option<Arc<StageOffer>> {
        self.stage_offer.borrow().clone()
    }

    /// Publishes what this node offers for stages.
    pub(crate) fn set_stage_offer(&self, offer: StageOffer) {
        if self.stage_offer().as_deref() != Some(&offer) {
            self.stage_offer.send_replace(Some(Arc::new(offer)));
            // It is published with the offer.
            self.offer.send_modify(|_| ());
        }
    }

    /// The load of this node's stages, as last published.
    pub(crate) fn stage_loads(&self) -> Vec<StageLoad> {
        self.stage_loads.borrow().clone()
    }

    pub(crate) fn set_stage_loads(&self, loads: Vec<StageLoad>) {
        self.stage_loads.send_replace(loads);
    }

    /// Sets where the API listens. Call it before [`publish`].
    pub(crate) fn set_api(&self, api: ApiAddress) {
        self.api.get_or_init(|| api);
    }

    /// At which precision this node holds the trunk, once it has decided.
    pub fn trunk(&self) -> Option<Precision> {
        self.offer.borrow().trunk
    }

    /// Sets how fast the device computes experts.
    pub fn set_speed(&self, speed: SpeedReport) {
        self.measured.get_or_init(Instant::now);
        self.change(|offer| offer.speed = Some(speed));
    }

    /// Sets that precision.
    pub fn set_trunk(&self, trunk: Precision) {
        self.change(|offer| offer.trunk = Some(trunk));
    }

    /// Says that the whole trunk does not fit this node.
    pub(crate) fn clear_trunk(&self) {
        self.change(|offer| offer.trunk = None);
    }

    /// Sets that precision for as long as this process runs.
    pub(crate) fn fix_trunk(&self, trunk: Precision) {
        // Subscribers are notified even if the precision stays, because `trunk_accepts` changes.
        self.offer.send_modify(|offer| {
            Arc::make_mut(offer).trunk = Some(trunk);
            self.is_trunk_fixed.store(true, Ordering::Release);
        });
    }

    /// Says that this node computes nothing.
    pub fn set_store_only(&self) {
        self.change(|offer| offer.store_only = true);
    }

    /// Sets what the ledger may reach, in bytes.
    pub fn set_memory(&self, memory_bytes: u64) {
        self.change(|offer| offer.memory_bytes = memory_bytes);
    }

    /// Sets the budgets that the node has settled on for its device. `memory_bytes` is what the ledger may reach.
    pub(crate) fn set_limits(&self, limits: &Limits, memory_bytes: u64) {
        self.vram_bytes.send_replace(limits.vram_bytes);
        // Subscribers are notified even if the offer stays the same, because `about` may have changed.
        self.offer.send_modify(|offer| {
            let offer = Arc::make_mut(offer);
            (offer.memory_bytes, offer.kv_tokens) = (memory_bytes, limits.kv_tokens as u64);
        });
    }

    /// Sets what of a model lies here, and whether that is all of it.
    pub fn set_inventory(&self, model: ModelId, complete: bool, holds: Option<Holdings>) {
        self.change(|offer| {
            offer.holds = holds;
            offer.complete_models.retain(|id| *id != model);
            offer.complete_models.extend(complete.then_some(model));
        });
    }

    fn change(&self, change: impl FnOnce(&mut Offer)) {
        self.offer.send_if_modified(|offer| {
            let mut changed = Offer::clone(offer);
            change(&mut changed);
            let news = changed != **offer;
            *offer = Arc::new(changed);
            news
        });
    }
}

/// Whether the others need to hear at once how far this node's log has got. By that they notice a disk that was put back, which does harm where the
/// node votes. In a large mesh few do, and everybody hears of everybody: there the others say it along with their next offer.
fn tells_progress(log: &Log) -> bool {
    log.voters().borrow().contains(&log.node_id()) || log.state().borrow().members.len() <= FULL_MAX
}

/// This node's addresses, where the log cannot be relied on to spread them: it does not have them, or this node leads it. Who does not find the
/// leader neither hears of an entry nor can propose one.
fn unlogged(log: &Log, addresses: Vec<String>) -> Vec<String> {
    let own = log.node_id();
    let is_logged = log.state().borrow().members.get(&own).is_none_or(|member| member.addresses == addresses);
    if is_logged && *log.leader().borrow() != Some(own) { Vec::new() } else { addresses }
}

/// Tells gossip this node's offer whenever it changes, and how far its log has got.
pub async fn publish(gossip: Handle, own: OwnOffer, log: Log, announced: Vec<Multiaddr>) {
    let (mut listening, mut leader) = (gossip.listen_address_changes(), log.leader());
    let (mut changes, mut standing) = (own.subscribe(), log.standing());
    let (mut state, mut voters) = (log.state(), log.voters());
    let (mut allowances, mut stage_loads) = (own.allowance(), own.stage_loads.subscribe());
    let (mut last_allowance, mut urgent_until) = (Allowance::default(), Instant::now());
    loop {
        state.mark_unchanged();
        voters.mark_unchanged();
        listening.mark_unchanged();
        leader.mark_unchanged();
        let addresses = unlogged(&log, own_addresses(&gossip, &announced));
        let offer = Offer::clone(&changes.borrow_and_update());
        let has_lost_log = standing.borrow_and_update().is_lost();
        let progress = Some((log.mesh_id(), log.node_id(), log.progress()));
        let allowance = *allowances.borrow_and_update();
        if std::mem::replace(&mut last_allowance, allowance) != allowance {
            urgent_until = Instant::now() + ALLOWANCE_URGENT_FOR;
        }
        // Rollbacks are noticed by the last progress that the others have heard of a voter.
        let is_urgent =
            voters.borrow().contains(&log.node_id()) || !addresses.is_empty() || Instant::now() < urgent_until;
        let speaks = Some(formats::spoken());
        let encoded = encode(&Facts {
            offer,
            log: progress,
            has_lost_log,
            speaks,
            about: own.about(),
            addresses,
            allowance: Some(allowance).filter(|allowance| *allowance != Allowance::default()),
            trunk_accepts: own.trunk_accepts(),
            stage_offer: own.stage_offer().as_deref().cloned(),
            stage_loads: stage_loads.borrow_and_update().clone(),
            api: own.api.get().copied(),
        });
        if let Err(error) = gossip.set_facts(encoded, is_urgent) {
            warn!(%error, "this node's advertisement is too large to gossip");
        }
        let changed = loop {
            let changed = tokio::select! {
                changed = changes.changed() => break changed,
                changed = allowances.changed() => break changed,
                changed = stage_loads.changed() => break changed,
                changed = standing.changed() => break changed,
                changed = listening.changed() => break changed,
                changed = leader.changed() => changed,
                changed = state.changed() => changed,
                changed = voters.changed() => changed,
            };
            if changed.is_err() || tells_progress(&log) {
                break changed;
            }
        };
        if changed.is_err() {
            return std::future::pending().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use coel_model::kernels::kv::KvPrecision;

    use super::*;

    #[test]
    fn facts_are_read_as_they_were_told_and_what_is_not_understood_says_nothing() {
        let offer =
            Offer { memory_bytes: 7, disk_bytes: Some(1 << 40), trunk: Some(Precision::Q4), ..Offer::default() };
        let log = Some((MeshId([1; 16]), NodeId(3), Progress::default()));
        let facts = Facts { offer, log, has_lost_log: true, speaks: Some(formats::spoken()), ..Facts::default() };
        assert_eq!(cbor::from_slice::<Facts>(&encode(&facts), BYTES_MAX).unwrap(), facts);
        assert!(cbor::from_slice::<Facts>(b"nonsense", BYTES_MAX).is_err());
    }

    #[test]
    fn only_a_change_of_the_offer_is_told() {
        let limits = Limits {
            memory_bytes: 100,
            vram_bytes: None,
            offload_bytes: None,
            disk_bytes: Some(50),
            kv_tokens: 16,
            kv: KvPrecision::F16,
            experts: Bounds::AUTO,
            trunk: Bounds::AUTO,
        };
        let own = OwnOffer::new(&limits);
        let mut changes = own.subscribe();
        own.set_memory(100);
        own.set_inventory(ModelId([3; 32]), false, None);
        assert!(!changes.has_changed().unwrap());
        own.set_inventory(ModelId([3; 32]), true, None);
        own.set_trunk(Precision::Q8);
        assert!(changes.has_changed().unwrap());
        let offer = changes.borrow_and_update().clone();
        assert!(offer.has_all_of(ModelId([3; 32])) && offer.trunk == Some(Precision::Q8), "{offer:?}");
        assert_eq!((offer.memory_bytes, offer.disk_bytes, offer.kv_tokens), (100, Some(50), 16));
        assert_eq!(offer.kv, Some(KvPrecision::F16));

        assert_eq!(own.trunk_accepts(), Some(Bounds::AUTO));
        own.fix_trunk(Precision::Q8);
        assert!(changes.has_changed().unwrap() && own.trunk_accepts().is_none());

        let (allowances, mut busy) = (own.allowance(), Allowance::default());
        assert!(!own.set_allowance(busy) && !allowances.has_changed().unwrap());
        busy.busy = true;
        assert!(own.set_allowance(busy) && allowances.has_changed().unwrap());
    }
}
