//! Produces the mesh overview and event history for the dashboard at `/`.
//!
//! - [`stats`]: each node's own statistics, served to members on request.
//! - [`polls`]: the members to poll without viewers; pure.
//! - [`speeds`]: tokens per second, from counters; pure.
//! - [`history`]: recent events, derived from consecutive snapshots; pure.
//! - [`parts`]: assembles the overview; pure.
//!
//! Invariants: without viewers, no overview is built, and only members that have fetched weights are polled, for the
//! history. All viewers share one overview. The dashboard never changes the mesh.

mod history;
mod parts;
mod polls;
mod speeds;
pub mod stats;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use coel_api::service::Overview;
use coel_os::sync::lock;
use coel_store::{MeshState, ModelId, NodeId};
use history::{History, Snapshot};
use parts::{Facts, Machine, Presence};
use polls::{Polled, Weights};
use speeds::Speeds;
use stats::{ExpertStats, NodeStats, StatsSource};
use tokio::sync::{Notify, watch};

use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::mesh::view::polling::Pace;
use crate::mesh::{MeshView, now_ms};
use crate::monitor::idle::IdleMember;
use crate::monitor::status::{PlacementDetails, Selected, StatusSource, budget_bytes, role_of};
use crate::util::ids;

/// Update interval.
const PERIOD: Duration = Duration::from_secs(1);
/// Minimum interval between polls while there are no viewers.
const IDLE_PERIOD: Duration = Duration::from_secs(30);
/// Interval for polling per-expert statistics, which are larger and change slowly.
const EXPERTS_PERIOD: Duration = Duration::from_secs(10);

/// Publishes the overview. Clones are cheap and share the same channels.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dashboard(Arc<Shown>);

type Channel = watch::Sender<Arc<Overview>>;

#[derive(Debug, Default)]
struct Shown {
    /// The overview of the current default model.
    overview: Channel,
    /// The overviews of explicitly selected models.
    picked: Mutex<BTreeMap<ModelId, Channel>>,
    /// Signals a new viewer, who gets an update at once.
    opened: Notify,
}

impl Dashboard {
    /// Subscribes to the overview, which is updated as long as the receiver lives.
    pub fn watch(&self) -> watch::Receiver<Arc<Overview>> {
        let receiver = self.0.overview.subscribe();
        self.0.opened.notify_one();
        receiver
    }

    /// Like [`Self::watch`], for `model`. The channel closes when the model is removed.
    pub(crate) fn watch_model(&self, model: ModelId) -> watch::Receiver<Arc<Overview>> {
        let receiver = self.picked().entry(model).or_default().subscribe();
        self.0.opened.notify_one();
        receiver
    }

    fn picked(&self) -> MutexGuard<'_, BTreeMap<ModelId, Channel>> {
        lock(&self.0.picked)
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

/// Publishes `overview` if it has changed. `None` empties the channel, so that the next viewer sees no stale figures.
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

/// The members' latest statistics.
#[derive(Default)]
struct MemberStats {
    /// The time of the last poll.
    asked: Option<Instant>,
    polled: Polled,
    stats: BTreeMap<NodeId, NodeStats>,
    experts: BTreeMap<NodeId, ExpertStats>,
    experts_asked: Option<Instant>,
    /// The cached `layer/N` and `use/N` parts of the overview, with the state that they were built from. Cleared when
    /// expert statistics are polled.
    cached_parts: Option<(Arc<MeshState>, Overview)>,
    speeds: Speeds,
}

impl MemberStats {
    /// Polls the members if an update is due.
    async fn renew(&mut self, own: &StatsSource, is_watched: bool) {
        let view = &own.view;
        let is_due = |asked: Option<Instant>, period| asked.is_none_or(|asked| asked.elapsed() >= period);
        if !is_watched && !is_due(self.asked, IDLE_PERIOD) {
            return;
        }
        let state = view.mesh();
        self.stats.retain(|node, _| state.members.contains_key(node));
        let down = view.down();
        self.experts.retain(|node, _| state.members.contains_key(node) && !down.contains(node));
        self.asked = Some(Instant::now());
        let with_experts = is_watched && is_due(self.experts_asked, EXPERTS_PERIOD);
        if with_experts {
            self.experts_asked = self.asked;
            self.cached_parts = None;
        }
        let weights = advertised_weights(view, own.model.as_ref().map(|model| model.id));
        let outdated = self.polled.outdated(&weights);
        let answers = own.gather(with_experts, |node| is_watched || outdated.contains(&node)).await;
        self.polled.note(weights, |node| answers.contains_key(node));
        for (node, mut stats) in answers {
            self.speeds.note(node, stats.tokens, Instant::now());
            self.experts.extend(stats.experts.take().map(|experts| (node, experts)));
            self.stats.insert(node, stats);
        }
    }

    /// The `layer/N` and `use/N` parts of the overview. They are rebuilt only if the cache is stale.
    fn parts(&mut self, state: &Arc<MeshState>, model: Option<ModelId>) -> Overview {
        if let Some((built_from, parts)) = &self.cached_parts
            && Arc::ptr_eq(built_from, state)
        {
            return parts.clone();
        }
        let parts = parts::experts(state, model, &self.experts);
        self.cached_parts = Some((state.clone(), parts.clone()));
        parts
    }
}

/// The dashboard's state for one model.
#[derive(Default)]
struct Page {
    history: History,
    member_stats: MemberStats,
}

impl Page {
    /// Records new events. If the dashboard has viewers (`is_watched`), also builds and returns the overview.
    async fn update(
        &mut self,
        status: &StatusSource,
        selected: Option<Selected<'_>>,
        own: &StatsSource,
        is_watched: bool,
    ) -> Option<Overview> {
        let Self { history, member_stats } = self;
        let view = &status.view;
        let model = selected.map(|selected| selected.view.id());
        member_stats.renew(own, is_watched).await;
        if is_watched {
            // Refresh the census of weights on disk first. Otherwise building the warnings would compute it
            // synchronously, and block this thread.
            view.take_census().await;
        }
        let state = view.mesh();
        let leader = view.leader();
        let machines = machines(view, &state, model, member_stats);
        if view.is_member(&state) {
            history.note(Snapshot::new(state.clone(), model, leader, &machines), now_ms());
        }
        is_watched.then(|| {
            let readiness = status.readiness(selected);
            let warnings = status.warnings_at(&state, selected);
            let experts = member_stats.parts(&state, model);
            let details = PlacementDetails::of(view, model);
            let node = view.node();
            let deployment = status.deployment(selected);
            let idle = selected.map(|selected| IdleMember::now(selected.view)).unwrap_or_default();
            let facts = Facts { node, state, model, leader, readiness, warnings, machines, details, deployment, idle };
            parts::overview(&facts, experts, history)
        })
    }
}

/// Updates the dashboard for each of the node's models, until the node stops.
pub(crate) async fn follow_models(dashboard: Dashboard, status: StatusSource, deployments: LocalDeployments) {
    let mut pages: BTreeMap<Option<ModelId>, Page> = BTreeMap::new();
    let mut pace = Pace::new(&status.view);
    let id_of = |deployment: &Option<LocalDeployment>| deployment.as_ref().map(|deployment| deployment.model);
    loop {
        // The default model comes first. It is `None` while the mesh has none.
        let mut all = vec![deployments.default()];
        let default = id_of(&all[0]);
        all.extend(deployments.all().into_iter().filter(|other| Some(other.model) != default).map(Some));
        // Events from before the first model was registered carry over to its page.
        if let Some(before) = pages.remove(&None) {
            pages.entry(default).or_insert(before);
        }
        pages.retain(|model, _| all.iter().any(|deployment| id_of(deployment) == *model));
        dashboard.picked().retain(|model, channel| is_watched(channel) && deployments.get(*model).is_some());
        for (index, deployment) in all.iter().enumerate() {
            let picked = id_of(deployment).and_then(|model| dashboard.picked().get(&model).cloned());
            let is_default = index == 0;
            let channels: Vec<_> = picked.iter().chain(is_default.then_some(&dashboard.0.overview)).collect();
            let page = pages.entry(id_of(deployment)).or_default();
            let selected = deployment.as_ref().map(|deployment| Selected::from(&deployment.readiness));
            let own = StatsSource::of(&deployments, deployment.as_ref());
            let has_viewers = channels.iter().copied().any(is_watched);
            let mut overview = page.update(&status, selected, &own, has_viewers).await;
            if let Some(overview) = &mut overview {
                let importing = status.imports.progress();
                parts::put_models(overview, &deployments.summaries(), importing.as_ref(), &status.view.work());
                parts::put_access(overview, status.api_pull);
            }
            channels.into_iter().for_each(|channel| show(channel, overview.clone()));
        }
        dashboard.pause(&mut pace).await;
    }
}

fn advertised_weights(view: &MeshView, model: Option<ModelId>) -> BTreeMap<NodeId, Weights> {
    let census = view.watch_census().borrow().clone();
    view.each_member(|node, peer| {
        let on_disk = census.facts.disks.get(&node).map(|disk| disk.models.clone()).unwrap_or_default();
        let assigned_bytes_held = view.advert_for(model, node, peer).map_or(0, |advert| advert.progress.bytes_held);
        Some(Weights { on_disk, assigned_bytes_held })
    })
}

fn machines(
    view: &MeshView,
    state: &MeshState,
    model: Option<ModelId>,
    member_stats: &MemberStats,
) -> BTreeMap<NodeId, Machine> {
    let peers = view.peers();
    let each = state.members.iter().map(|(&node, member)| {
        let peer = ids::peer_id(&member.peer).and_then(|peer| peers.get(&peer));
        let offer = view.offer_for(model, node, peer);
        let devices = view.advert_for(model, node, peer).and_then(|advert| advert.stage_offer);
        let machine = Machine {
            presence: if node == view.node() { Presence::Own } else { Presence::of(peer) },
            memory_bytes: offer.as_ref().map(|offer| budget_bytes(offer, devices.as_ref(), |_| true)),
            role: role_of(view, model, node, offer.as_deref()),
            offer,
            stats: member_stats.stats.get(&node).cloned(),
            tokens_s: member_stats.speeds.of(node, Instant::now()),
        };
        (node, machine)
    });
    each.collect()
}
