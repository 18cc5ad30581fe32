//! Collects each home's traffic and link measurements for the planner.
//!
//! Running completions feed [`OwnTraffic`], and members request each other's [`HomeReport`]. The leader polls the
//! reports periodically, and any node collects them when a user asks it for a plan. Reports are untrusted: the planner
//! validates them against the model.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use coel_common::rounding::WireMode;
use coel_common::router::Route;
use coel_gossip::{Frame, Incoming, PeerId, Protocol};
use coel_os::sync::lock;
use coel_placement::{EntryTokens, HomeReport, RecentTraffic, RoutingWindow, SpeedReport, WayReport, Written};
use coel_store::{Deployment, ExpertId, ModelId, NodeId, Split, cbor};

use crate::mesh::rpc::fan_out;
use crate::mesh::{MeshView, ModelView};
use crate::util::beat::sleep;
use crate::util::ids;

/// Maximum reply size: 256 tokens of 8 experts in a thousand layers.
const BYTES_MAX: usize = 8 << 20;
/// Maximum request size. A request holds the traffic version that the caller already has.
const REQUEST_BYTES_MAX: usize = 16;
/// The protocol for requesting reports.
pub const PROTOCOL: Protocol = Protocol::new("/coel/report/1", BYTES_MAX as u32 + 64);
/// Timeout per member.
const DEADLINE: Duration = Duration::from_secs(5);
/// The leader's polling interval.
const PERIOD: Duration = Duration::from_secs(30);
/// Interval at which the leader checks for new members.
const NEW_MEMBER_PERIOD: Duration = Duration::from_millis(250);

/// The expert usage of this home's tokens. Clones are cheap and share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnTraffic(Arc<Mutex<Own>>);

#[derive(Debug)]
struct Own {
    recent: RecentTraffic,
    /// The tokens that this node has decoded, and those of the requests that entered here.
    written: Written,
    entered: EntryTokens,
    routing: Arc<RoutingWindow>,
    /// The latest routing window from each peer. Peers send their windows to the node that they consider the leader.
    received: BTreeMap<PeerId, Arc<RoutingWindow>>,
    /// Incremented when `recent` changes. It starts at a random value in each process.
    version: u64,
}

impl Default for Own {
    fn default() -> Self {
        Self {
            recent: RecentTraffic::default(),
            written: Written::default(),
            entered: EntryTokens::default(),
            routing: Arc::default(),
            received: BTreeMap::new(),
            version: rand::random(),
        }
    }
}

impl OwnTraffic {
    /// Records a decoded token's chosen experts, by layer.
    pub fn note(&self, token: &BTreeMap<u16, Vec<u16>>) {
        let mut own = self.lock();
        let has_changed = own.recent.note(token);
        if has_changed {
            own.version = own.version.wrapping_add(1);
        }
        own.written.note(Instant::now());
    }

    /// Records a token for one of this node's clients, wherever it was computed.
    pub(crate) fn note_delivered(&self, now: Instant) {
        self.lock().entered.note(now);
    }

    /// Notes the experts of decoded tokens. `routes` is `[layer][row]`.
    pub(crate) fn note_routes(&self, routes: &[Vec<Vec<Route>>]) {
        for row in 0..routes.iter().map(Vec::len).max().unwrap_or(0) {
            let layers = (0u16..).zip(routes).filter_map(|(layer, rows)| Some((layer, rows.get(row)?)));
            let routed = layers.filter(|(_, chosen)| !chosen.is_empty());
            let experts = routed.map(|(layer, chosen)| (layer, chosen.iter().map(|route| route.expert).collect()));
            self.note(&experts.collect());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Own> {
        lock(&self.0)
    }

    /// Gives access to the routing counts that are not in the log yet.
    pub(super) fn with_routing<T>(&self, with: impl FnOnce(&mut RoutingWindow) -> T) -> T {
        with(Arc::make_mut(&mut self.lock().routing))
    }

    /// The routing counts that are not in the log yet. The same `Arc` is returned until they change.
    pub(super) fn routing(&self) -> Arc<RoutingWindow> {
        self.lock().routing.clone()
    }

    /// Gives access to the routing counts that peers have sent.
    pub(super) fn with_received<T>(&self, with: impl FnOnce(&mut BTreeMap<PeerId, Arc<RoutingWindow>>) -> T) -> T {
        with(&mut self.lock().received)
    }

    /// How often this home's latest tokens needed each expert.
    pub fn uses(&self) -> BTreeMap<ExpertId, u32> {
        self.lock().recent.uses()
    }
}

/// The sources of this node's report on one model. Cloning is cheap.
#[derive(Clone)]
pub(crate) struct ModelMeasurements {
    /// Provides liveness and round-trip times.
    pub view: ModelView,
    /// The expert usage of this home's tokens.
    pub traffic: OwnTraffic,
    /// The wire precision of its expert calls.
    pub wire: WireMode,
    /// The network cost of expert calls to each node.
    pub ways: Arc<dyn Fn() -> BTreeMap<NodeId, WayReport> + Send + Sync>,
    /// This node's expert speed, as measured while serving.
    pub speed: Arc<dyn Fn() -> Option<SpeedReport> + Send + Sync>,
}

impl ModelMeasurements {
    /// This node's report. The traffic is omitted if the caller already has version `known`.
    fn report(&self, known: Option<u64>) -> HomeReport {
        let is_pooled = self.view.mesh().settings.split == Split::Experts;
        let own = self.traffic.lock();
        let now = Instant::now();
        // Pooled experts belong near the homes that call them, and stages near the users.
        let tokens = if is_pooled { own.written.tokens(now) } else { own.entered.tokens(now) };
        HomeReport {
            traffic: own.recent.traffic().filter(|_| known != Some(own.version)),
            traffic_version: own.version,
            written: tokens as u32,
            busy_percent: (own.written.busy(now) * 100.0) as u8,
            round_trip_us: self.view.round_trips_us(),
            wire: self.view.resolve_wire(self.wire),
            ways: self.ways(),
            speed: (self.speed)(),
        }
    }

    /// Per-link measurements from expert calls. If the model is split into stages, a link without such calls reports its
    /// throughput instead.
    fn ways(&self) -> BTreeMap<NodeId, WayReport> {
        let is_staged = self.view.snapshot().record().deployment.is_staged();
        let mut ways = if is_staged { throughputs(&self.view) } else { BTreeMap::new() };
        ways.extend((self.ways)());
        ways
    }
}

/// Each link's throughput for large frames.
fn throughputs(view: &MeshView) -> BTreeMap<NodeId, WayReport> {
    let state = view.mesh();
    let mut ways = BTreeMap::new();
    for (peer, link) in view.peers().iter() {
        if let Some((node, rate)) = state.node_of(&ids::peer_key(*peer)).zip(link.throughput_bytes_s) {
            ways.insert(node, WayReport::of_throughput(rate as u64));
        }
    }
    ways
}

/// The report on a model that this node does not know yet. The leader needs the round-trip times all the same.
fn report_of_links(view: &MeshView, wire: WireMode) -> HomeReport {
    let has_stages = view.mesh().deployments().any(Deployment::is_staged);
    HomeReport {
        round_trip_us: view.round_trips_us(),
        wire: view.wire_at(|| None, wire),
        ways: if has_stages { throughputs(view) } else { BTreeMap::new() },
        ..HomeReport::default()
    }
}

/// Serves this home's report for the model in the request's header, or for the default model.
pub(crate) async fn serve_models(
    incoming: Incoming,
    view: MeshView,
    wire: WireMode,
    find: impl Fn(Option<ModelId>) -> Option<ModelMeasurements> + Clone + Send + Sync + 'static,
) {
    let answer = move |_, question: Frame| {
        let known = cbor::from_slice(&question.payload, REQUEST_BYTES_MAX).ok();
        let report = match find(fan_out::model_of(&question)) {
            Some(own) => own.report(known),
            None => report_of_links(&view, wire),
        };
        ready(cbor::to_vec(&report).expect("numbers are plain data"))
    };
    fan_out::serve_frames(incoming, answer).await;
}

/// Collects reports from this node and every member that replies in time. Unchanged traffic is not resent.
pub(crate) async fn gather_for(own: &ModelMeasurements) -> BTreeMap<NodeId, HomeReport> {
    let view = &own.view;
    let known = own.view.reports();
    let question = |node| {
        let known = known.get(&node).filter(|known| known.traffic.is_some());
        let version = known.map(|known| cbor::to_vec(&known.traffic_version).expect("a number is plain data"));
        Frame::new(fan_out::model_header(view.id()), version.unwrap_or_default())
    };
    let answers = fan_out::ask_frames(view, PROTOCOL, question, DEADLINE).await;
    let state = view.mesh();
    let said = answers.into_iter().filter_map(|(node, answer)| {
        let mut report: HomeReport = cbor::from_slice(&answer, BYTES_MAX).ok()?;
        // A member omits traffic that has not changed since the version in the request.
        if let Some(known) = known.get(&node)
            && known.traffic_version == report.traffic_version
            && known.traffic_version != 0
        {
            report.traffic = report.traffic.or_else(|| known.traffic.clone());
        }
        report.round_trip_us.retain(|node, _| state.members.contains_key(node));
        report.ways.retain(|node, _| state.members.contains_key(node));
        Some((node, report))
    });
    said.chain([(view.node(), own.report(None))]).collect()
}

/// Refreshes the reports while this node leads, starting as soon as it is elected. Runs until the node stops.
pub(crate) async fn follow_for(own: ModelMeasurements) {
    let view = &own.view;
    let mut leader = view.log().leader();
    loop {
        let leads = view.places();
        let pinged = view.round_trips_us();
        // A follower drops its reports, which would be stale by the time it leads again.
        view.set_reports(if leads { gather_for(&own).await } else { BTreeMap::new() });
        tokio::select! {
            () = sleep(PERIOD) => {}
            () = until_new_member(view, &pinged), if leads => {}
            changed = leader.changed() => if changed.is_err() { return },
        }
    }
}

/// Resolves once a member outside `pinged` answers pings. The leader then collects reports at once, because the new
/// member's round-trip times decide whether it should run a stage.
async fn until_new_member(view: &MeshView, pinged: &BTreeMap<NodeId, u32>) {
    loop {
        sleep(NEW_MEMBER_PERIOD).await;
        if view.mesh().settings.split != Split::Experts
            && view.round_trips_us().keys().any(|node| !pinged.contains_key(node))
        {
            return;
        }
    }
}
