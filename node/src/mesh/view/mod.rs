//! The mesh as this node sees it: the agreed state, liveness and each member's offer.
//!
//! [`MeshView`] bundles the handles to gossip and the log. It turns their state into plain values. The submodules
//! derive more from it:
//!
//! - `proposals`: the quorum, and this node's commands.
//! - `changes`: waits until the view changes.
//! - `model`: `ModelView`, for the code that serves one model.
//! - `models`: each member's state for a model, and the inputs for deciding which models are loaded.
//! - `progress`: the imports, loads and background work of all members.
//! - `busy_nodes`: the machines whose other programs slow this node's requests.
//! - `entry_only`: the members that cannot hold the whole trunk.
//! - `polling`: polls the view less often while nothing changes.
//! - `rest`: bounds the time that watchers take in a large mesh.
//! - `serving`: whether this node is serving.

mod busy_nodes;
mod changes;
mod entry_only;
pub(super) mod model;
pub(super) mod models;
pub(crate) mod polling;
pub(crate) mod progress;
mod proposals;
mod rest;
pub(crate) mod serving;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use coel_common::rounding::WireMode;
use coel_gossip::{Handle, PeerId, PeerView};
use coel_model::nn::wire_costs::{KlBudget, WireCosts};
use coel_model::serve::disk::PromptCache;
use coel_placement::budget::Offer;
use coel_placement::{HomeReport, Liveness, MemberFacts, MembershipFacts};
use coel_store::{ExpertId, Log, MeshState, ModelId, NodeId, Placement, Precision};
use tokio::sync::watch;

pub(crate) use self::changes::Changes;
use self::models::Adverts;
use self::serving::ServingSignal;
use super::advert::heard::Heard;
use super::advert::{self, ModelAdvert, ModelOffer, OwnOffer};
use super::foreground::Waiters;
use super::keys::KeyUses;
use super::local::Local;
use super::membership::exclusion::ExclusionReason;
use super::membership::releases::{OtherRelease, Releases};
use crate::catalog::registry::{ModelMeta, ModelRegistry};
use crate::util::ids;

type Reports = Arc<BTreeMap<NodeId, HomeReport>>;

/// Handles to this node's knowledge of the whole mesh. Cloning is cheap.
#[derive(Clone)]
pub struct MeshView {
    log: Log,
    gossip: Handle,
    offer: OwnOffer,
    registry: ModelRegistry,
    releases: Releases,
    exclusion: Arc<watch::Sender<Option<ExclusionReason>>>,
    heard: Heard,
    reports: Arc<Mutex<BTreeMap<ModelId, Reports>>>,
    is_placement_held: Arc<AtomicBool>,
    kl_budget: Option<KlBudget>,
    waiters: Waiters,
    serving: ServingSignal,
    prompt_cache: PromptCache,
    key_uses: Arc<KeyUses>,
    pub(super) local: Arc<Local>,
    /// Set in a [planner's view](Self::for_planner).
    pub(super) era: Option<u64>,
}

impl MeshView {
    /// Creates a view.
    pub fn new(log: Log, gossip: Handle, offer: OwnOffer, registry: ModelRegistry) -> Self {
        registry.follow(log.shown_state());
        let (exclusion, heard, reports, is_placement_held) = Default::default();
        Self {
            releases: Releases::new(gossip.clone()),
            log,
            gossip,
            offer,
            registry,
            exclusion,
            heard,
            reports,
            is_placement_held,
            kl_budget: None,
            waiters: Waiters::default(),
            serving: ServingSignal::default(),
            prompt_cache: PromptCache::default(),
            key_uses: Arc::default(),
            local: Arc::default(),
            era: None,
        }
    }

    /// Sets the KL budget of `--wire auto`.
    pub(crate) fn with_kl_budget(self, kl_budget: Option<KlBudget>) -> Self {
        Self { kl_budget, ..self }
    }

    pub(crate) fn with_prompt_cache(self, prompt_cache: PromptCache) -> Self {
        Self { prompt_cache, ..self }
    }

    /// This node's prompt cache on disk.
    pub(crate) fn prompt_cache(&self) -> &PromptCache {
        &self.prompt_cache
    }

    pub(crate) fn with_key_uses(self, key_uses: KeyUses) -> Self {
        Self { key_uses: Arc::new(key_uses), ..self }
    }

    pub(super) fn key_uses(&self) -> &KeyUses {
        &self.key_uses
    }

    /// Tracks the work that a local user is waiting for, so that it can run at foreground priority.
    pub(crate) fn with_waiters(self) -> Self {
        Self { waiters: Waiters::new(ids::peer_key(self.gossip.local_peer_id()), self.watch_mesh()), ..self }
    }

    pub(crate) fn serving_signal(&self) -> &ServingSignal {
        &self.serving
    }

    pub(crate) fn waiters(&self) -> &Waiters {
        &self.waiters
    }

    /// The offer of this node as a whole.
    pub(crate) fn offer(&self) -> &OwnOffer {
        &self.offer
    }

    pub(super) fn heard(&self) -> &Heard {
        &self.heard
    }

    pub(crate) fn registry(&self) -> &ModelRegistry {
        &self.registry
    }

    /// The log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The network.
    pub(crate) fn gossip(&self) -> &Handle {
        &self.gossip
    }

    /// This node's id.
    pub(crate) fn node(&self) -> NodeId {
        self.log.node_id()
    }

    /// The agreed state as this node has applied it, or its fork in local mode.
    pub(crate) fn mesh(&self) -> Arc<MeshState> {
        self.watch_mesh().borrow().clone()
    }

    pub(crate) fn watch_mesh(&self) -> watch::Receiver<Arc<MeshState>> {
        self.log.shown_state()
    }

    /// Whether a member was admitted but has never connected, and is down.
    pub(crate) fn is_awaited(&self, node: NodeId) -> bool {
        self.down().contains(&node) && self.mesh().members.get(&node).is_some_and(|member| member.awaited)
    }

    /// The leader, if it is known and not down.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let leader = *self.log.leader().borrow();
        leader.filter(|leader| !self.down().contains(leader))
    }

    /// The explanation and remedy if a member rejects this node. Either the mesh was recovered without this node, or
    /// that member has lost its record of this node.
    pub(crate) fn exclusion(&self) -> Option<String> {
        self.exclusion.borrow().as_ref().map(ToString::to_string)
    }

    /// Whether this node has already found that the mesh has no record of it.
    pub(super) fn is_known_orphan(&self) -> bool {
        matches!(*self.exclusion.borrow(), Some(ExclusionReason::Orphan))
    }

    pub(super) fn set_exclusion(&self, exclusion: Option<ExclusionReason>) {
        self.exclusion.send_replace(exclusion);
    }

    /// Gossip's view of the peers. Those that run another release are listed as down.
    pub(crate) fn peers(&self) -> Arc<BTreeMap<PeerId, PeerView>> {
        let peers = self.gossip.peers().borrow().clone();
        self.releases.split(peers).usable
    }

    pub(crate) fn releases(&self) -> &Releases {
        &self.releases
    }

    /// The members that are running another release.
    pub(crate) fn other_releases(&self) -> BTreeMap<NodeId, OtherRelease> {
        let state = self.mesh();
        let peers = self.gossip.peers().borrow().clone();
        let others = self.releases.split(peers).others;
        others.iter().filter_map(|(&peer, other)| Some((state.node_of(&ids::peer_key(peer))?, other.clone()))).collect()
    }

    /// The members that are down, excluding those that count as down only because they run another release.
    pub(crate) fn unreachable(&self) -> BTreeSet<NodeId> {
        &self.down() - &self.other_releases().into_keys().collect()
    }

    /// Whether some voters run another release, and a majority would be up if they counted.
    pub(crate) fn is_upgrading(&self) -> bool {
        let quorum = self.quorum();
        let others = self.other_releases();
        let waiting = quorum.voters.iter().filter(|voter| others.contains_key(voter)).count();
        waiting > 0 && quorum.up.len() + waiting >= quorum.needed()
    }

    /// The explanation if the quorum is missing only because some voters run another release. Recovery would not help
    /// with that.
    pub(crate) fn upgrade_blocks_quorum(&self) -> Option<String> {
        let state = self.mesh();
        let others = self.other_releases();
        if others.is_empty() {
            return None;
        }
        let quorum = self.quorum();
        let blocking = quorum.voters.iter().filter(|voter| others.contains_key(voter));
        (quorum.spare().is_none() && self.is_upgrading()).then(|| {
            format!(
                "another release runs on {}. The mesh resumes by itself once enough nodes are upgraded",
                state.labels().list(blocking.copied())
            )
        })
    }

    /// The inputs for choosing the voters and removing members.
    pub(crate) fn membership_facts(&self) -> MembershipFacts {
        let state = self.mesh();
        let liveness = self.each_member(|_, peer| Some(peer.map_or(Liveness::Up, liveness)));
        let members_that_are = |wanted: Liveness| {
            let is_wanted = |node: &NodeId| liveness.get(node).copied().unwrap_or(Liveness::Down) == wanted;
            state.members.keys().copied().filter(is_wanted).collect()
        };
        MembershipFacts {
            leads: self.leader() == Some(self.node()),
            up: members_that_are(Liveness::Up),
            down: members_that_are(Liveness::Down),
            incompatible: self.other_releases().into_keys().collect(),
            state,
        }
    }

    /// The number of experts in all models, as far as they are known here.
    pub(crate) fn total_experts(&self) -> usize {
        self.mesh().models.keys().filter_map(|id| self.registry.get(*id)).map(|meta| meta.manifest.experts.len()).sum()
    }

    /// The wire mode to use: the one that the KL budget allows at these `costs`, or `mode` if there is no budget.
    pub(crate) fn wire_at(&self, costs: impl FnOnce() -> Option<WireCosts>, mode: WireMode) -> WireMode {
        self.kl_budget.map_or(mode, |budget| costs().unwrap_or_else(WireCosts::assumed).resolve(budget))
    }

    /// The model's metadata, if this node has it.
    pub(crate) fn model_meta(&self, id: ModelId) -> Option<Arc<ModelMeta>> {
        self.registry.get(id)
    }

    /// Waits until [`Self::model_meta`] reflects the chat template in the log.
    pub(crate) async fn refresh_model_meta(&self, id: ModelId) {
        self.registry.refresh(id).await;
    }

    /// Measured round-trip times to the other members that are not down, in microseconds.
    pub(crate) fn round_trips_us(&self) -> BTreeMap<NodeId, u32> {
        let state = self.mesh();
        let peers = self.peers();
        let each = state.members.iter().filter_map(|(&node, member)| {
            let view = peers.get(&ids::peer_id(&member.peer)?)?;
            let round_trip = view.rtt.filter(|_| liveness(view) != Liveness::Down)?.smoothed;
            Some((node, u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX)))
        });
        each.collect()
    }

    /// Suspends or resumes this node's automatic placement proposals.
    pub(crate) fn hold_placement(&self, is_held: bool) {
        self.is_placement_held.store(is_held, Ordering::Relaxed);
    }

    pub(super) fn is_placement_held(&self) -> bool {
        self.is_placement_held.load(Ordering::Relaxed)
    }

    /// The liveness of every member that gossip knows, this node included, and its offer to `model`.
    pub(crate) fn members(&self, state: &MeshState, model: ModelId) -> BTreeMap<NodeId, MemberFacts> {
        member_facts(state, &self.adverts(Some(model)))
    }

    /// A member's advert for `model`, or its node-wide one.
    pub(crate) fn advert_for(
        &self,
        model: Option<ModelId>,
        node: NodeId,
        peer: Option<&PeerView>,
    ) -> Option<ModelAdvert> {
        if node != self.node() {
            return self.heard.advert(node, peer?, model);
        }
        Some(self.own_offer_to(model).advert())
    }

    fn own_offer_to(&self, model: Option<ModelId>) -> ModelOffer {
        model.and_then(|id| self.offer.of_model(id)).unwrap_or_else(|| self.offer.base())
    }

    /// A member's offer to `model`, or its node-wide one, as far as this node knows.
    pub(crate) fn offer_for(
        &self,
        model: Option<ModelId>,
        node: NodeId,
        peer: Option<&PeerView>,
    ) -> Option<Arc<Offer>> {
        if node == self.node() {
            return Some(self.own_offer_to(model).get());
        }
        self.advert_for(model, node, peer).map(|advert| advert.offer)
    }

    /// A member's informational details, from its advert for `model` or its node-wide one.
    pub(crate) fn about_for(
        &self,
        model: Option<ModelId>,
        node: NodeId,
        peer: Option<&PeerView>,
    ) -> Option<advert::About> {
        let release = if node == self.node() { self.offer.about().release } else { advert::release_of(peer?)? };
        let advert = self.advert_for(model, node, peer)?;
        Some(advert::About { vram_bytes: advert.vram_bytes, speed_age_s: advert.speed_age_s, release })
    }

    /// Members that gossip has marked down or does not know.
    pub(crate) fn down(&self) -> BTreeSet<NodeId> {
        let state = self.mesh();
        let peers = self.peers();
        let own = self.node();
        let is_down = |peer: Option<PeerId>| {
            peer.and_then(|peer| peers.get(&peer)).is_none_or(|view| liveness(view) == Liveness::Down)
        };
        let down = state.members.iter().filter(|&(&node, member)| node != own && is_down(ids::peer_id(&member.peer)));
        down.map(|(&node, _)| node).collect()
    }

    /// Members recently seen with two processes, which means that their data folder was copied.
    pub fn copied(&self) -> BTreeSet<NodeId> {
        let state = self.mesh();
        let peers = self.peers();
        let alternates = |peer: &PeerId| peers.get(peer).is_some_and(|view| view.alternates);
        let copied =
            state.members.iter().filter(|(_, member)| ids::peer_id(&member.peer).is_some_and(|peer| alternates(&peer)));
        copied.map(|(&node, _)| node).collect()
    }

    /// The other members that are up, with their labels.
    pub(crate) fn members_there(&self) -> Vec<(PeerId, String)> {
        let state = self.mesh();
        let peers = self.peers();
        let others = state.members.iter().filter(|(node, _)| **node != self.node());
        let labels = state.labels();
        let known = others.filter_map(|(&node, member)| Some((ids::peer_id(&member.peer)?, labels.of(node))));
        known.filter(|(peer, _)| peers.get(peer).is_some_and(|view| liveness(view) == Liveness::Up)).collect()
    }

    /// For each expert, the number of nodes that could compute it now: this node if the expert is in `held`, and each
    /// live peer with a ready replica.
    pub(crate) fn live_replicas(
        &self,
        placement: &Placement,
        held: &BTreeMap<ExpertId, Precision>,
    ) -> BTreeMap<ExpertId, usize> {
        let own = self.node();
        let mut absent = self.down();
        absent.extend(self.unheard());
        let each = placement.replicas.iter().map(|(&expert, nodes)| {
            let others = nodes
                .iter()
                .filter(|(node, replica)| **node != own && replica.ready.is_some() && !absent.contains(node));
            (expert, others.count() + usize::from(held.contains_key(&expert)))
        });
        each.collect()
    }

    /// Members that this process has not heard from since it started. They may have been down for a long time.
    pub(crate) fn unheard(&self) -> BTreeSet<NodeId> {
        let state = self.mesh();
        let peers = self.peers();
        let is_unheard = |view: &PeerView| view.last_heard.is_none() && liveness(view) == Liveness::Suspect;
        let view = |peer: Option<PeerId>| peer.and_then(|peer| peers.get(&peer));
        let unheard =
            state.members.iter().filter(|(_, member)| view(ids::peer_id(&member.peer)).is_some_and(is_unheard));
        unheard.map(|(&node, _)| node).collect()
    }

    /// Whether this node's log has caught up to its own admission.
    pub(crate) fn is_member(&self, state: &MeshState) -> bool {
        state.members.contains_key(&self.node())
    }
}

fn member_facts(state: &MeshState, adverts: &Adverts) -> BTreeMap<NodeId, MemberFacts> {
    let each =
        adverts.iter().filter(|(node, _)| state.members.contains_key(node)).map(|(&node, (liveness, advert))| {
            (node, MemberFacts { liveness: *liveness, offer: advert.as_ref().map(|advert| advert.offer.clone()) })
        });
    each.collect()
}

pub(super) fn liveness(view: &PeerView) -> Liveness {
    match view.liveness {
        coel_gossip::membership::liveness::Liveness::Up => Liveness::Up,
        coel_gossip::membership::liveness::Liveness::Suspect => Liveness::Suspect,
        coel_gossip::membership::liveness::Liveness::Down => Liveness::Down,
    }
}
