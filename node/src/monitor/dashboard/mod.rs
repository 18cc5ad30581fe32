//! The dashboard: what the page at `/` shows of the mesh, and what happened in it.
//!
//! - [`stats`]: what only a node itself can say, told to members that ask.
//! - [`speeds`]: tokens a second, from counts; pure.
//! - [`history`]: the latest events, found by comparing what is known with what was known before; pure.
//! - [`parts`]: the overview, put together from all of this; pure.
//!
//! Invariants: while nobody looks, no overview is put together, and members are only asked now and then, for the history; however many
//! look, it is done once. The dashboard decides nothing about the mesh.

mod history;
mod parts;
mod speeds;
pub mod stats;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coel_store::{NodeId, State};
use tokio::sync::{Notify, watch};

use crate::base::ids;
use crate::mesh::{MeshView, now_ms};
use crate::monitor::status::{PlacementDetails, StatusView, budget_bytes};
use coel_api::service::Overview;
use history::{History, Seen};
use parts::{Facts, Machine, Presence};
use speeds::Speeds;
use stats::{ExpertStats, NodeStats, OwnStats};

/// Time between two looks at the mesh.
const PERIOD: Duration = Duration::from_secs(1);
/// Time between two questions to members while nobody looks.
const IDLE_PERIOD: Duration = Duration::from_secs(30);
/// Time between two questions about every expert: the answers are longer, and change slowly.
const EXPERTS_PERIOD: Duration = Duration::from_secs(10);

/// Where the overview is shown. Cloning is cheap; all clones are the same node's.
#[derive(Debug, Clone, Default)]
pub struct Dashboard(Arc<Shown>);

#[derive(Debug, Default)]
struct Shown {
    overview: watch::Sender<Arc<Overview>>,
    opened: Notify,
}

impl Dashboard {
    /// Has the overview kept up to date for as long as the receiver lives.
    pub fn watch(&self) -> watch::Receiver<Arc<Overview>> {
        let receiver = self.0.overview.subscribe();
        self.0.opened.notify_one();
        receiver
    }

    fn is_watched(&self) -> bool {
        self.0.overview.receiver_count() > 0
    }

    fn show(&self, overview: Overview) {
        self.0.overview.send_if_modified(|shown| {
            let has_news = **shown != overview;
            if has_news {
                *shown = Arc::new(overview);
            }
            has_news
        });
    }
}

/// What the members have said of themselves.
#[derive(Default)]
struct Answers {
    asked: Option<Instant>,
    stats: BTreeMap<NodeId, NodeStats>,
    experts: BTreeMap<NodeId, ExpertStats>,
    experts_asked: Option<Instant>,
    /// The parts about experts, and the state of which they are, until other answers come.
    shown: Option<(Arc<State>, Overview)>,
    speeds: Speeds,
}

impl Answers {
    /// Asks, if it is time.
    async fn renew(&mut self, own: &OwnStats, view: &MeshView, is_watched: bool) {
        let is_older = |asked: Option<Instant>, period| asked.is_none_or(|asked| asked.elapsed() >= period);
        if !is_watched && !is_older(self.asked, IDLE_PERIOD) {
            return;
        }
        let state = view.state();
        self.stats.retain(|node, _| state.members.contains_key(node));
        let down = view.down();
        self.experts.retain(|node, _| state.members.contains_key(node) && !down.contains(node));
        self.asked = Some(Instant::now());
        let with_experts = is_watched && is_older(self.experts_asked, EXPERTS_PERIOD);
        if with_experts {
            (self.experts_asked, self.shown) = (self.asked, None);
        }
        for (node, mut stats) in stats::gather(own, with_experts).await {
            self.speeds.note(node, stats.tokens, Instant::now());
            self.experts.extend(stats.experts.take().map(|experts| (node, experts)));
            self.stats.insert(node, stats);
        }
    }

    /// The parts about experts.
    fn parts(&mut self, state: &Arc<State>) -> Overview {
        let shown = self.shown.take().filter(|(of, _)| Arc::ptr_eq(of, state));
        let (_, parts) =
            self.shown.insert(shown.unwrap_or_else(|| (state.clone(), parts::experts(state, &self.experts))));
        parts.clone()
    }
}

/// Looks at the mesh, and shows it to whoever watches, until the node stops.
pub async fn follow(dashboard: Dashboard, status: StatusView, own: OwnStats) {
    let view = &status.view;
    let (mut history, mut answers) = (History::default(), Answers::default());
    loop {
        let is_watched = dashboard.is_watched();
        answers.renew(&own, view, is_watched).await;
        let (state, leader) = (view.state(), view.leader());
        let machines = machines(view, &state, &answers);
        if view.is_caught_up(&state) {
            let stages =
                state.placement.as_ref().map(|placement| view.extensions().deployment(placement.model).stages.clone());
            history.note(Seen::new(state.clone(), leader, &machines).with_stages(stages.unwrap_or_default()), now_ms());
        }
        if is_watched {
            let (readiness, warnings) = (status.readiness.now(), status.warnings(&state));
            let experts = answers.parts(&state);
            let (details, extensions) = (PlacementDetails::of(view), view.extensions());
            let (node, deployment) = (view.node(), status.deployment());
            let facts = Facts { node, state, leader, readiness, warnings, machines, details, extensions, deployment };
            dashboard.show(parts::overview(&facts, experts, &history));
        } else {
            // Old figures are not shown to the next who looks.
            dashboard.show(Overview::default());
        }
        tokio::select! {
            () = tokio::time::sleep(PERIOD) => {}
            () = dashboard.0.opened.notified(), if !is_watched => {}
        }
    }
}

fn machines(view: &MeshView, state: &State, answers: &Answers) -> BTreeMap<NodeId, Machine> {
    let (peers, devices) = (view.peers(), view.context().stage_offers);
    let each = state.members.iter().map(|(&node, member)| {
        let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
        let offer = view.offer_of(node, peer);
        let machine = Machine {
            presence: if node == view.node() { Presence::Own } else { Presence::of(peer) },
            memory_bytes: offer.as_ref().map(|offer| budget_bytes(offer, devices.get(&node), |_| true)),
            offer,
            stats: answers.stats.get(&node).cloned(),
            tokens_s: answers.speeds.of(node, Instant::now()),
        };
        (node, machine)
    });
    each.collect()
}
