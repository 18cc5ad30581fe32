//! The protocol by which members fetch each other's [`NodeStats`] for the dashboard.
//!
//! A peer's statistics are only displayed, never acted on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coel_base::metrics::Metrics;
use coel_common::ledger::Ledger;
use coel_gossip::{Frame, Incoming, Protocol};
use coel_placement::ids::to_store;
use coel_store::{ExpertId, ModelId, NodeId, cbor};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tokio::time::timeout;

use crate::deployment::hosting::Loaded;
use crate::deployment::{LocalDeployment, LocalDeployments};
use crate::mesh::planning::reports::OwnTraffic;
use crate::mesh::rpc::fan_out;
use crate::mesh::{MeshView, now_ms};
use crate::monitor::status::total_ledger;

/// Maximum response size: two bytes for each of 500 experts in 1000 layers.
const BYTES_MAX: usize = 1 << 20;
/// A request is a flag byte (1 to include [`ExpertStats`]), followed by a model id. Both are optional.
pub const PROTOCOL: Protocol = Protocol::new("/coel/stats/1", BYTES_MAX as u32 + 64);
/// Response timeout. A member that misses it is shown with its previous statistics.
const DEADLINE: Duration = Duration::from_secs(1);
/// Timeout for querying this node's own engine.
const ENGINE_DEADLINE: Duration = Duration::from_millis(500);

/// A node's counters and measurements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStats {
    /// Tokens decoded since the node started.
    pub tokens: u64,
    /// Bytes of weights fetched since the node started.
    pub fetched_bytes: u64,
    /// The model's memory use, once one is loaded.
    pub ledger: Option<Ledger>,
    /// Memory of weights that are being loaded.
    pub loading_bytes: u64,
    /// Round-trip times to other members, in microseconds.
    pub round_trip_us: BTreeMap<NodeId, u32>,
    /// The node's clock, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub clock_ms: Option<u64>,
    /// Included only on request.
    pub experts: Option<ExpertStats>,
}

/// Per-expert statistics. Each map has one row per layer, with one byte per expert.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpertStats {
    /// The number of this home's recent tokens that were routed to the expert.
    pub uses: BTreeMap<u16, ByteBuf>,
    /// The expert's [`Tier`].
    pub tiers: BTreeMap<u16, ByteBuf>,
}

/// The storage tier of an expert on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tier {
    /// Host memory.
    Memory = 0,
    Disk = 1,
    /// GPU memory.
    Gpu = 2,
}

impl ExpertStats {
    fn new(uses: &BTreeMap<ExpertId, u32>, tiers: impl Iterator<Item = (ExpertId, Tier)>) -> Self {
        let mut stats = Self::default();
        let put = |table: &mut BTreeMap<u16, ByteBuf>, expert: ExpertId, value| {
            let row = table.entry(expert.layer).or_default();
            let index = usize::from(expert.index);
            let count = row.len().max(index + 1);
            row.resize(count, 0);
            row[index] = value;
        };
        uses.iter().for_each(|(&expert, &uses)| put(&mut stats.uses, expert, u8::try_from(uses).unwrap_or(u8::MAX)));
        tiers.for_each(|(expert, tier)| put(&mut stats.tiers, expert, tier as u8));
        stats
    }

    /// The expert's tier; [`Tier::Memory`] if none was reported.
    pub(crate) fn tier(&self, expert: ExpertId) -> Tier {
        match self.tiers.get(&expert.layer).and_then(|row| row.get(usize::from(expert.index))) {
            Some(1) => Tier::Disk,
            Some(2) => Tier::Gpu,
            _ => Tier::Memory,
        }
    }
}

/// The sources of this node's statistics.
#[derive(Clone)]
pub(crate) struct StatsSource {
    pub view: MeshView,
    pub metrics: Arc<Metrics>,
    pub model: Option<ModelStats>,
}

/// The sources of the statistics of one model.
#[derive(Clone)]
pub(crate) struct ModelStats {
    pub id: ModelId,
    pub loaded: Loaded,
    /// Routing statistics of this home's tokens.
    pub traffic: OwnTraffic,
}

impl StatsSource {
    pub fn of(deployments: &LocalDeployments, model: Option<&LocalDeployment>) -> Self {
        let model = model.map(|it| ModelStats { id: it.model, loaded: it.loaded.clone(), traffic: it.traffic.clone() });
        Self { view: deployments.view().clone(), metrics: deployments.metrics().clone(), model }
    }

    /// The current statistics.
    pub async fn now(&self, with_experts: bool) -> NodeStats {
        let loaded = self.model.as_ref().map(|model| &model.loaded);
        let ledger = loaded.and_then(total_ledger);
        let experts = match &self.model {
            Some(model) if with_experts => Some(model.experts().await),
            _ => with_experts.then(ExpertStats::default),
        };
        let loading_bytes = |loaded: &Loaded| {
            let loaded_bytes = ledger.map_or(0, |ledger| ledger.total()) + loaded.adapters().loaded_bytes();
            loaded.ledger_bytes().saturating_sub(loaded_bytes)
        };
        NodeStats {
            tokens: self.metrics.tokens.get(),
            fetched_bytes: self.metrics.bytes_fetched.get(),
            ledger,
            loading_bytes: loaded.map_or(0, loading_bytes),
            round_trip_us: self.view.round_trips_us(),
            clock_ms: Some(now_ms()),
            experts,
        }
    }

    /// The statistics of this node, and of each wanted member that responds in time.
    pub async fn gather(&self, with_experts: bool, is_wanted: impl Fn(NodeId) -> bool) -> BTreeMap<NodeId, NodeStats> {
        let model = self.model.as_ref().map(|model| model.id.0);
        let question: Bytes = [u8::from(with_experts)].into_iter().chain(model.into_iter().flatten()).collect();
        let frame_for = |node| is_wanted(node).then(|| Frame::new(Bytes::new(), question.clone()));
        let answers = fan_out::ask_some(&self.view, PROTOCOL, frame_for, DEADLINE).await;
        let read = |(node, answer): (NodeId, Bytes)| Some((node, cbor::from_slice(&answer, BYTES_MAX).ok()?));
        answers.into_iter().filter_map(read).chain([(self.view.node(), self.now(with_experts).await)]).collect()
    }
}

impl ModelStats {
    async fn experts(&self) -> ExpertStats {
        let engines = self.loaded.engines();
        let replies = join_all(engines.iter().map(|model| timeout(ENGINE_DEADLINE, model.engine.on_gpu()))).await;
        // Each reply is `Result<Result<set of experts, EngineError>, Elapsed>`. The first `flatten` skips the engines
        // that timed out, the second skips those that have stopped, and the third joins the sets of the others.
        let in_time = replies.into_iter().flatten();
        let by_engine = in_time.flatten();
        let on_gpu = by_engine.flatten();
        let paged = self.loaded.paged();
        let tiers = paged.iter().map(|&expert| (expert, Tier::Disk));
        // An expert on disk may also have a copy on the GPU, which takes precedence.
        let tiers = tiers.chain(on_gpu.map(|expert| (to_store(expert), Tier::Gpu)));
        ExpertStats::new(&self.traffic.uses(), tiers)
    }
}

/// Serves this node's statistics for the requested model, or else the default one, until the swarm stops.
pub(crate) async fn serve_models(incoming: Incoming, deployments: LocalDeployments) {
    let answer = move |question: Bytes| {
        let with_experts = question.first() == Some(&1);
        let model = question.get(1..).and_then(|id| id.try_into().ok()).map(ModelId);
        let model = model.map_or_else(|| deployments.default(), |id| deployments.get(id));
        let own = StatsSource::of(&deployments, model.as_ref());
        async move { cbor::to_vec(&own.now(with_experts).await).expect("numbers are plain data") }
    };
    fan_out::serve(incoming, answer).await;
}

/// The clock offset of each responding member in milliseconds, positive if its clock is ahead of this node's. The
/// magnitude is a lower bound, because any difference that network delay could explain is left out.
pub(crate) async fn clock_offsets(view: &MeshView) -> BTreeMap<NodeId, i64> {
    let asked = now_ms();
    let answers = fan_out::ask(view, PROTOCOL, |_| Bytes::new(), DEADLINE).await;
    let answered = now_ms();
    let offset = |(node, answer): (NodeId, Bytes)| {
        let stats: NodeStats = cbor::from_slice(&answer, BYTES_MAX).ok()?;
        Some((node, clock_offset_ms(stats.clock_ms?, asked, answered)))
    };
    answers.into_iter().filter_map(offset).collect()
}

/// How far a peer's `clock_ms` lies outside the local interval from `asked` to `answered`: negative before it, positive
/// after it, and 0 within it.
fn clock_offset_ms(clock_ms: u64, asked: u64, answered: u64) -> i64 {
    let nearest = clock_ms.clamp(asked, answered.max(asked));
    i64::try_from(i128::from(clock_ms) - i128::from(nearest)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_excludes_the_round_trip() {
        let offsets = [1_000, 1_700, 2_000, 500, 9_000, u64::MAX].map(|clock| clock_offset_ms(clock, 1_000, 2_000));
        assert_eq!(offsets, [0, 0, 0, -500, 7_000, i64::MAX]);
        assert_eq!(clock_offset_ms(7, 9, 8), -2, "this node's own clock was set back meanwhile");
    }

    #[test]
    fn expert_stats_have_one_byte_per_expert() {
        let uses = BTreeMap::from([(ExpertId::new(1, 2), 7), (ExpertId::new(1, 0), 256)]);
        let tiers = [(0, Tier::Disk), (1, Tier::Disk), (1, Tier::Gpu)];
        let tiers = tiers.map(|(index, tier)| (ExpertId::new(0, index), tier));
        let stats = ExpertStats::new(&uses, tiers.into_iter());
        assert_eq!(stats.uses, [(1, ByteBuf::from([255, 0, 7]))].into());
        let tiers = [(0, 0), (0, 1), (0, 2), (1, 1)].map(|(layer, index)| stats.tier(ExpertId::new(layer, index)));
        assert_eq!(tiers, [Tier::Disk, Tier::Gpu, Tier::Memory, Tier::Memory]);
        let told = NodeStats { tokens: 5, experts: Some(stats), ..NodeStats::default() };
        assert_eq!(cbor::from_slice::<NodeStats>(&cbor::to_vec(&told).unwrap(), BYTES_MAX).unwrap(), told);
    }
}
