//! The dashboard: what the page at `/` shows of the mesh, and what happened in it.
//!
//! - [`stats`]: what only a node itself can say, told to members that ask.
//! - [`speeds`]: tokens a second, from counts; pure.
//! - [`history`]: the latest events, found by comparing what is known with what was known before; pure.
//! - [`parts`]: the overview, put together from all of this; pure.
//!
//! Invariants: while nobody looks, no overview is put together, and members are only asked now and then, for the history; however many
//! look, it is done once. The dashboard decides nothing about the mesh.

mod compat;
mod history;
mod parts;
mod speeds;
pub mod stats;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use coel_store::internal::MeshState;
use coel_store::{ModelId, NodeId};
use tokio::sync::{Notify, watch};

pub use self::compat::follow;
use crate::base::ids;
use crate::deployment::Deployments;
use crate::mesh::pace::Pace;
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

type Channel = watch::Sender<Arc<Overview>>;

#[derive(Debug, Default)]
struct Shown {
    /// About whichever model is the default.
    overview: Channel,
    /// About the models that were picked.
    picked: Mutex<BTreeMap<ModelId, Channel>>,
    opened: Notify,
}

impl Dashboard {
    /// Has the overview kept up to date for as long as the receiver lives.
    pub fn watch(&self) -> watch::Receiver<Arc<Overview>> {
        let receiver = self.0.overview.subscribe();
        self.0.opened.notify_one();
        receiver
    }

    /// Like [`Self::watch`], about `model`. The channel closes when the model is removed.
    pub(crate) fn watch_model(&self, model: ModelId) -> watch::Receiver<Arc<Overview>> {
        let receiver = self.picked().entry(model).or_default().subscribe();
        self.0.opened.notify_one();
        receiver
    }

    fn picked(&self) -> MutexGuard<'_, BTreeMap<ModelId, Channel>> {
        self.0.picked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until the next update is due.
    async fn pause(&self, pace: &mut Pace) {
        let has_viewers = is_watched(&self.0.overview) || self.picked().values().any(is_watched);
        tokio::select! {
            () = tokio::time::sleep(PERIOD), if has_viewers => {}
            () = pace.sleep(PERIOD, || false), if !has_viewers => {}
            () = self.0.opened.notified() => {}
        }
    }
}

fn is_watched(channel: &Channel) -> bool {
    channel.receiver_count() > 0
}

/// Without an overview the channel is emptied, so that the next viewer sees no old figures.
fn show(channel: &Channel, overview: Option<Overview>) {
    let overview = overview.unwrap_or_default();
    channel.send_if_modified(|shown| {
        let has_news = **shown != overview;
        if has_news {
            *shown = Arc::new(overview);
        }
        has_news
    });
}

/// What the members have said of themselves.
#[derive(Default)]
struct Answers {
    asked: Option<Instant>,
    stats: BTreeMap<NodeId, NodeStats>,
    experts: BTreeMap<NodeId, ExpertStats>,
    experts_asked: Option<Instant>,
    /// The parts about experts, and the state of which they are, until other answers come.
    shown: Option<(Arc<MeshState>, Overview)>,
    speeds: Speeds,
}

impl Answers {
    /// Asks, if it is time.
    async fn renew(&mut self, own: &OwnStats, view: &MeshView, is_watched: bool) {
        let is_older = |asked: Option<Instant>, period| asked.is_none_or(|asked| asked.elapsed() >= period);
        if !is_watched && !is_older(self.asked, IDLE_PERIOD) {
            return;
        }
        let state = view.mesh();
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
    fn parts(&mut self, state: &Arc<MeshState>) -> Overview {
        let shown = self.shown.take().filter(|(of, _)| Arc::ptr_eq(of, state));
        let (_, parts) =
            self.shown.insert(shown.unwrap_or_else(|| (state.clone(), parts::experts(state, &self.experts))));
        parts.clone()
    }
}

/// What the dashboard remembers about one model.
#[derive(Default)]
struct Page {
    history: History,
    answers: Answers,
}

impl Page {
    /// Records what has happened, and returns the overview if it `is_watched`.
    async fn update(&mut self, status: &StatusView, own: &OwnStats, is_watched: bool) -> Option<Overview> {
        let (Self { history, answers }, view) = (self, &status.view);
        answers.renew(own, view, is_watched).await;
        if is_watched {
            // The warnings would otherwise plan it on this thread.
            view.take_census().await;
        }
        let (state, leader) = (view.mesh(), view.leader());
        let machines = machines(view, &state, answers);
        if view.is_member(&state) {
            let stages = state.placement().map(|placement| view.mesh().deployment(placement.model).stages.clone());
            history.note(Seen::new(state.clone(), leader, &machines).with_stages(stages.unwrap_or_default()), now_ms());
        }
        is_watched.then(|| {
            let (readiness, warnings) = (status.readiness.now(), status.warnings_at(&state));
            let experts = answers.parts(&state);
            let details = PlacementDetails::of(view);
            let (node, deployment) = (view.node(), status.deployment());
            let facts = Facts { node, state, leader, readiness, warnings, machines, details, deployment };
            parts::overview(&facts, experts, history)
        })
    }
}

/// Looks at each of the node's models, and shows it to whoever watches, until the node stops.
pub(crate) async fn follow_models(dashboard: Dashboard, status: StatusView, own: OwnStats, deployments: Deployments) {
    let mut pages: BTreeMap<Option<ModelId>, Page> = BTreeMap::new();
    let mut pace = Pace::new(&status.view.unscoped());
    loop {
        let default = deployments.default();
        let mut all = deployments.all();
        all.retain(|deployment| deployment.model != default.model);
        all.insert(0, default);
        // The events from before the first model continue on its page.
        if let Some(before) = pages.remove(&None) {
            pages.entry(all[0].model).or_insert(before);
        }
        pages.retain(|model, _| all.iter().any(|deployment| deployment.model == *model));
        dashboard.picked().retain(|model, channel| is_watched(channel) && deployments.get(*model).is_some());
        for (index, deployment) in all.iter().enumerate() {
            let picked = deployment.model.and_then(|model| dashboard.picked().get(&model).cloned());
            let channels: Vec<_> = picked.iter().chain((index == 0).then_some(&dashboard.0.overview)).collect();
            let (page, status) = (pages.entry(deployment.model).or_default(), status.scoped(deployment));
            let mut overview =
                page.update(&status, &own.scoped(deployment), channels.iter().copied().any(is_watched)).await;
            if let Some(overview) = &mut overview {
                let importing = status.readiness.imports.progress();
                parts::put_models(overview, &deployments.summaries(), importing.as_ref(), &status.view.work());
            }
            channels.into_iter().for_each(|channel| show(channel, overview.clone()));
        }
        dashboard.pause(&mut pace).await;
    }
}

fn machines(view: &MeshView, state: &MeshState, answers: &Answers) -> BTreeMap<NodeId, Machine> {
    let (peers, devices) = (view.peers(), view.plan_facts().stage_offers);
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
