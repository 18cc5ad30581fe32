//! An engine's source of remote experts.
//!
//! A caller passes the engine's requests to a [`Home`], and keeps that informed about the mesh's members.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_base::metrics::Metrics;
use coel_calls::disks::Paging;
use coel_calls::driver::home::{CallSetup, Home, HomeNode};
use coel_calls::driver::watch::{LiveHosts, live_hosts};
use coel_calls::hosts::CallTotals;
use coel_calls::shares::recruiter::{Recruiter, RecruiterHandles};
use coel_common::rounding::{WireMode, WirePrecision};
use coel_gossip::{PeerId, PeerView};
use coel_model::lossy::{LossySettings, Reduction};
use coel_model::nn::cost_gate::ExpertCosts;
use coel_model::nn::shares::call::HelperSource;
use coel_model::serve::engine::Engine;
use coel_model::serve::expert_source::{Arrangement, ExpertRequest, ExpertSource};
use coel_model::serve::lineage::{RemoteExperts, Tolerance};
use coel_placement::WayReport;
use coel_placement::budget::disk_rate::DISK_BYTES_S;
use coel_store::{ExpertId, MeshState, ModelSnapshot, NodeId, NodeLabels};
use coel_weights::config::{LayerSpec, ModelSpec};

use super::arrangement::KnownArrangement;
use super::shares::helper_candidates;
use super::watch::watch_replicas;
use crate::deployment::hosting::{Loaded, WeakLoaded};
use crate::mesh::ModelView;
use crate::mesh::advert::ModelAdvert;
use crate::util::ids;
use crate::util::memo::{Memo, Version};

type PeersVersion = Version<BTreeMap<PeerId, PeerView>>;

/// The node handles that a [`ModelCaller`] uses.
pub(crate) struct ModelCallerHandles {
    /// The loaded model and its engine. Weak, because the engine owns the caller.
    pub loaded: WeakLoaded,
    /// The replicated state, peer liveness, and the transport to the hosts.
    pub view: ModelView,
    /// Counts failed calls and transferred bytes.
    pub metrics: Arc<Metrics>,
    /// The wire precision of rows and sums.
    pub wire: WireMode,
}

/// Sends a home's expert calls to other nodes.
pub(crate) struct ModelCaller {
    home: Home,
    node: Arc<CallerNode>,
    /// Caches the live hosts. The members' adverts are read only when this cache is refreshed, not for every token.
    live: Memo<(Version<MeshState>, PeersVersion), LiveHosts>,
    recruiter: Option<Arc<Recruiter>>,
}

/// The node as the calls of one engine see it.
struct CallerNode {
    handles: Arc<ModelCallerHandles>,
    arrangement: KnownArrangement,
    lossy: LossySettings,
}

impl ModelCaller {
    /// Creates a caller whose calls run on the current tokio runtime.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn new(handles: ModelCallerHandles) -> Self {
        let home = Home::new(handles.view.gossip().clone(), handles.metrics.clone());
        Self::with_home(home, Arc::new(handles), 0..usize::MAX, LossySettings::default())
    }

    /// A caller for the layers of one engine. It shares this caller's host table, but has its own
    /// [`Arrangement`], so that the engine's prefix cache stays valid when experts of other layers move.
    pub(crate) fn for_engine(&self, engine: &Engine) -> Self {
        Self::with_home(
            self.home.for_engine(engine),
            self.node.handles.clone(),
            engine.layers(),
            engine.settings().lossy,
        )
    }

    fn with_home(home: Home, handles: Arc<ModelCallerHandles>, layers: Range<usize>, lossy: LossySettings) -> Self {
        let arrangement = KnownArrangement::new(handles.view.node(), layers, &handles.view.snapshot());
        Self {
            home,
            node: Arc::new(CallerNode { handles, arrangement, lossy }),
            live: Memo::default(),
            recruiter: None,
        }
    }

    /// Lets idle peers share the engine's matmuls.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub(crate) fn with_helpers(self) -> Self {
        let ModelCallerHandles { loaded, view, metrics, .. } = &*self.node.handles;
        let Some(loaded) = loaded.upgrade() else { return self };
        let own_view = view.clone();
        let recruiter = Recruiter::new(RecruiterHandles {
            model: view.id(),
            gossip: view.gossip().clone(),
            runtime: tokio::runtime::Handle::current(),
            metrics: metrics.clone(),
            record: loaded.help_record().clone(),
            candidates: Box::new(move || helper_candidates(&own_view)),
        });
        Self { recruiter: Some(Arc::new(recruiter)), ..self }
    }

    fn view(&self) -> &ModelView {
        &self.node.handles.view
    }

    fn wire(&self) -> WireMode {
        self.view().resolve_wire(self.node.handles.wire)
    }

    fn reductions(&self) -> [Reduction; 2] {
        self.view().resolve_lossy(self.node.lossy, self.node.handles.wire)
    }

    /// The latency of one row for each expert, estimated from its hosts' round trips, measured speed and gossiped load.
    /// `None` while an expert has no live host.
    pub(crate) fn expert_costs(&self, loaded: &Loaded, spec: &ModelSpec) -> Option<ExpertCosts> {
        let layer_costs = |(layer, layer_spec): (u16, &LayerSpec)| {
            let experts = 0..layer_spec.experts().map_or(0, |experts| experts.count as u16);
            self.home.expert_costs(watch_replicas(self.view(), loaded, layer, experts.collect()))
        };
        (0..).zip(spec.layers()).map(layer_costs).collect()
    }

    /// The live hosts. If the mesh has changed, first notes the members' kernels and paging.
    fn follow_members(&self, state: &ModelSnapshot) -> Arc<LiveHosts> {
        let view = self.view();
        let gossiped = view.gossip().peers().borrow().clone();
        self.live.get((Version::of(&state.whole), Version::of(&gossiped)), |_| {
            let peers = view.peers();
            let mut adverts = BTreeMap::new();
            for (&node, member) in &state.members {
                let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
                if let Some(status) = peer.and_then(|peer| peer.status) {
                    self.home.note_compute([(node, status.compute)]);
                }
                adverts.extend(view.advert_of(node, peer).map(|advert| (node, advert)));
            }
            self.home.set_paging(self.paging(state, &adverts).unwrap_or_default());
            let kernels = adverts.into_iter().map(|(node, advert)| (node, advert.kernels));
            self.node.arrangement.describe(kernels.collect(), self.wire());
            live_hosts(state, &peers)
        })
    }

    /// The time that each paging member takes to read one expert, and the peers that may compute in place of this
    /// node's reads. Such a substitute does not page, and must give the same output bit for bit.
    fn paging(&self, state: &ModelSnapshot, adverts: &BTreeMap<NodeId, ModelAdvert>) -> Option<Paging> {
        let view = self.view();
        let meta = view.meta()?;
        let own_kernels = &adverts.get(&view.node())?.kernels;
        let is_exact = self.wire().coarsest() == WirePrecision::Exact && self.reductions() == [Reduction::OFF; 2];
        let matches_all_own = |name: &String| own_kernels.values().all(|own| own == name);
        let has_same_kernels =
            |advert: &ModelAdvert| !advert.kernels.is_empty() && advert.kernels.values().all(matches_all_own);
        let mut paging = Paging { layer_experts: meta.spec().num_experts(), ..Paging::default() };
        for (&node, advert) in adverts {
            if advert.stage_loads.iter().any(|load| load.pages) {
                let Some((expert, replica)) = state.placement()?.of(node).next() else { continue };
                let measured = advert.stage_offer.as_ref().and_then(|offer| offer.disk_bytes_s);
                let bytes_s = measured.map_or(DISK_BYTES_S, |bytes_s| bytes_s.max(1) as f64);
                let bytes = meta.sizes.expert_bytes(expert, replica.precision);
                paging.reads.insert(node, Duration::from_secs_f64(bytes as f64 / bytes_s));
            } else if is_exact && node != view.node() && has_same_kernels(advert) {
                paging.substitutes.insert(node);
            }
        }
        Some(paging)
    }

    /// The sums over the calls to each host so far.
    pub(crate) fn totals(&self) -> BTreeMap<NodeId, CallTotals> {
        self.home.totals()
    }

    /// The measured call overhead and bandwidth of the link to each host.
    pub fn ways(&self) -> BTreeMap<NodeId, WayReport> {
        self.home.ways()
    }
}

impl ExpertSource for ModelCaller {
    fn ask(&self, request: ExpertRequest) {
        self.home.ask(self.node.clone(), request);
    }

    fn arrangement(&self) -> Arrangement {
        let state = self.view().snapshot();
        self.node.arrangement.observe(&state, self.follow_members(&state).keys().copied().collect())
    }

    fn faster_than_disk(&self, layer: u16, misses: &[(u16, usize)]) -> Vec<u16> {
        let state = self.view().snapshot();
        let live = self.follow_members(&state);
        self.home.faster_than_disk(self.view().node(), &state, &live, layer, misses)
    }

    fn remote_experts(&self) -> Option<Arc<RemoteExperts>> {
        self.node.arrangement.remote_experts()
    }

    fn tolerance(&self) -> Option<Arc<Tolerance>> {
        let view = self.view();
        let state = view.snapshot();
        let meta = view.meta()?;
        self.node.arrangement.tolerance(&state, &meta.sizes, &view.offer().limits())
    }

    fn helpers(&self) -> Option<Arc<dyn HelperSource>> {
        Some(self.recruiter.clone()?)
    }

    fn reduction(&self) -> Reduction {
        let [anywhere, on_slow_links] = self.reductions();
        if self.home.has_slow_link() { on_slow_links } else { anywhere }
    }

    /// A lossy `auto` is not batch-invariant, because it picks a format by the size of the call. Neither is `bf16`,
    /// because it rounds each host's partial sums, which depend on how the whole call was split among hosts.
    fn is_batch_invariant(&self) -> bool {
        match self.wire() {
            WireMode::Fixed(precision) => precision != WirePrecision::Bf16,
            WireMode::Auto(coarsest) => coarsest == WirePrecision::Exact,
        }
    }
}

impl HomeNode for CallerNode {
    fn begin(&self, layer: u16, experts: Vec<u16>) -> Option<CallSetup> {
        let ModelCallerHandles { loaded, view, wire, .. } = &*self.handles;
        let loaded = loaded.upgrade()?;
        let model = loaded.engine_for(ExpertId { layer, index: 0 })?;
        Some(CallSetup {
            model: model.meta.id,
            sizes: model.meta.sizes.clone(),
            engine: model.engine,
            wire: view.resolve_wire(*wire),
            reductions: view.resolve_lossy(self.lossy, *wire),
            mesh: watch_replicas(view, &loaded, layer, experts),
            guard: Box::new(loaded),
        })
    }

    fn observe(&self, state: &ModelSnapshot, live: Vec<NodeId>) {
        self.arrangement.observe(state, live);
    }

    fn note_rounded(&self, precision: WirePrecision) {
        if let Some(loaded) = self.handles.loaded.upgrade() {
            loaded.rounded_calls().note(precision, Instant::now());
        }
    }

    fn labels(&self) -> NodeLabels {
        self.handles.view.mesh().labels()
    }

    /// This is so while the node enters or leaves local mode.
    fn is_replanning(&self) -> bool {
        let view = &self.handles.view;
        view.places_alone() || view.snapshot().placement().is_none()
    }
}
