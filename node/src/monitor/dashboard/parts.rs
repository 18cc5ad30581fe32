//! Assembles the dashboard's overview from named JSON parts. Pure.
//!
//! | part | contents |
//! |---|---|
//! | `health` | this node, the leader, readiness, the replica and precision settings |
//! | `words` | names (model, rungs, machines, devices), warnings, readiness text, `idle` reasons, named `moves`; needs the API key |
//! | `models` | every model with its state, and the progress of imports, loads and background work; requires the API key |
//! | `access` | whether the page may pull models; requires the API key |
//! | `node/N` | a machine: presence, role, outside load, memory by kind, tokens per second, round-trip times |
//! | `deployment` | the stages, this node's route, entry-only nodes and a pending layout, as in `coel status` but without names |
//! | `layer/N` | one string per machine, with one [`mark`] per expert of the layer |
//! | `use/N` | how often each expert is chosen, in tenths of the layer's average |
//! | `event/N` | an entry of the history |
//! | `moves` | the latest placement changes with their causes, with node ids instead of names |
//!
//! Invariant: only `words` and `models` contain free text from users or machines.

use std::collections::BTreeMap;
use std::sync::Arc;

use coel_api::service::{Audience, Overview, Readiness};
use coel_gossip::PeerView;
use coel_placement::budget::Offer;
use coel_store::{Member, MeshState, ModelId, ModelRecord, NodeId, Placement, Precision, Replica};
use serde::Serialize;
use serde_json::json;

use super::history::History;
use super::stats::{ExpertStats, NodeStats, Tier};
use crate::catalog::imports::ImportProgress;
use crate::deployment::ModelSummary;
use crate::mesh::view::progress::WorkStatus;
use crate::monitor::idle::IdleMember;
use crate::monitor::role::Role;
use crate::monitor::status::{DeploymentStatus, HopStatus, MoveStatus, NodeAllowance, PlacementDetails, record_of};

/// A layer's live routing counts replace those from calibration once they average this many per expert.
const CHOICES_PER_EXPERT: u64 = 4;

/// A machine's liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Presence {
    /// This node.
    Own,
    Up,
    /// It is slow to respond.
    Suspect,
    Down,
    /// No gossip has arrived from it yet.
    Unheard,
}

impl Presence {
    /// The presence of another machine.
    pub fn of(peer: Option<&PeerView>) -> Self {
        match peer.map(|peer| peer.liveness) {
            Some(coel_gossip::membership::liveness::Liveness::Up) => Self::Up,
            Some(coel_gossip::membership::liveness::Liveness::Suspect) => Self::Suspect,
            Some(coel_gossip::membership::liveness::Liveness::Down) => Self::Down,
            None => Self::Unheard,
        }
    }
}

/// A machine's liveness, offer and statistics.
#[derive(Debug, Clone)]
pub struct Machine {
    pub presence: Presence,
    pub role: Role,
    pub offer: Option<Arc<Offer>>,
    /// The budget of all its devices.
    pub memory_bytes: Option<u64>,
    pub stats: Option<NodeStats>,
    pub tokens_s: Option<f64>,
}

/// The inputs of an overview.
pub struct Facts {
    /// This node.
    pub node: NodeId,
    pub state: Arc<MeshState>,
    /// The model that the overview shows.
    pub model: Option<ModelId>,
    pub leader: Option<NodeId>,
    pub readiness: Readiness,
    pub warnings: Vec<String>,
    pub machines: BTreeMap<NodeId, Machine>,
    pub details: PlacementDetails,
    pub deployment: DeploymentStatus,
    pub idle: Vec<IdleMember>,
}

/// Builds the overview. `experts` is the result of [`experts`].
pub fn overview(facts: &Facts, experts: Overview, history: &History) -> Overview {
    let Facts { node, state, model, leader, readiness, warnings, machines, details, deployment, idle } = facts;
    let record = record_of(state, *model);
    let mut overview = experts;
    let health = json!({
        "self": node,
        "leader": leader,
        "ready": readiness.ready,
        "replicas_wanted": details.replicas_wanted,
        "precision_frozen": details.precision_frozen,
    });
    overview.put("moves", Audience::Anyone, &moves(record, &BTreeMap::new()));
    overview.put("health", Audience::Anyone, &health);
    // Names are free text, so they move from the public `deployment` part to `words`.
    let mut nameless = deployment.clone();
    let mut devices = BTreeMap::new();
    for HopStatus { node, name, device, device_name, .. } in nameless.hops_mut() {
        name.clear();
        devices.extend(device_name.take().map(|name| (format!("{node}/{device}"), name)));
    }
    overview.put("deployment", Audience::Anyone, &nameless);
    let labels = history.labels(state);
    let idle: BTreeMap<_, _> = idle.iter().map(|member| (member.node, &member.reason)).collect();
    let words = json!({
        "devices": devices,
        "model": model.and_then(|id| state.registration(id)).map(|model| &model.name),
        "rungs": details.rungs,
        "names": labels,
        "warnings": warnings,
        "moves": moves(record, &labels),
        "idle": idle,
        "waiting_for": readiness.reason(),
    });
    overview.put("words", Audience::KeyHolders, &words);
    for (node, machine) in machines {
        let leaving = state.members.get(node).is_some_and(|member| member.leaving);
        overview.put(format!("node/{node}"), Audience::Anyone, &describe(machine, leaving, details.allowance(*node)));
    }
    for (number, entry) in history.events() {
        overview.put(format!("event/{number}"), Audience::Anyone, entry);
    }
    overview
}

/// Adds the `models` part.
pub(super) fn put_models(
    overview: &mut Overview,
    all: &[ModelSummary],
    importing: Option<&ImportProgress>,
    work: &[WorkStatus],
) {
    let with_text = |work: &WorkStatus| {
        let mut entry = json!(work);
        entry["text"] = work.to_string().into();
        entry
    };
    let progress: Vec<_> = work.iter().map(with_text).collect();
    overview.put("models", Audience::KeyHolders, &json!({ "all": all, "importing": importing, "progress": progress }));
}

/// Adds the `access` part.
pub(super) fn put_access(overview: &mut Overview, api_pull: bool) {
    overview.put("access", Audience::KeyHolders, &json!({ "api_pull": api_pull }));
}

/// Builds the `layer/N` and `use/N` parts. They are large, and depend only on the log and the nodes' expert statistics.
pub fn experts(state: &MeshState, model: Option<ModelId>, expert_stats: &BTreeMap<NodeId, ExpertStats>) -> Overview {
    let mut overview = Overview::default();
    let record = record_of(state, model);
    for (layer, rows) in record.placement.iter().flat_map(|placement| layers(placement, &state.members, expert_stats)) {
        let count = rows.values().next().map_or(0, String::len);
        let calibration = record.registration.popularity.get(usize::from(layer));
        overview.put(format!("layer/{layer}"), Audience::Anyone, &rows);
        overview.put(format!("use/{layer}"), Audience::Anyone, &uses(layer, count, calibration, expert_stats));
    }
    overview
}

fn moves(record: &ModelRecord, names: &BTreeMap<NodeId, String>) -> Vec<serde_json::Value> {
    let each = record.moves.iter().map(|one| MoveStatus::new(one, |node| names.get(&node).map(String::as_str)));
    each.map(|one| json!({ "at_ms": one.at_ms, "cause": one.cause, "text": one.text })).collect()
}

fn describe(machine: &Machine, leaving: bool, allowance: Option<&NodeAllowance>) -> serde_json::Value {
    let Machine { presence, role, offer, memory_bytes, stats, tokens_s } = machine;
    let stats = stats.as_ref().filter(|_| *presence != Presence::Down);
    let memory = stats.map(|stats| {
        let ledger = stats.ledger.unwrap_or_default();
        json!({
            "trunk": ledger.trunk_bytes,
            "experts": ledger.expert_bytes,
            "cache": ledger.disk_cache_bytes_reserved.saturating_add(ledger.disk_cache_bytes_promoted),
            "kv": ledger.kv_bytes_reserved,
            "buffers": ledger.buffer_bytes,
            "loading": stats.loading_bytes,
        })
    });
    let ms_to_one_decimal = |us: u32| (f64::from(us) / 100.0).round() / 10.0;
    let round_trip_ms: Option<BTreeMap<_, _>> =
        stats.map(|stats| stats.round_trip_us.iter().map(|(&node, &us)| (node, ms_to_one_decimal(us))).collect());
    json!({
        "presence": presence,
        "role": role,
        "leaving": leaving,
        "load": allowance.and_then(NodeAllowance::describe),
        "stores_only": offer.as_ref().is_some_and(|offer| offer.store_only),
        "memory_budget": memory_bytes,
        "memory": memory,
        "tokens_s": stats.and(*tokens_s).map(|speed| (speed * 10.0).round() / 10.0),
        "round_trip_ms": round_trip_ms,
    })
}

/// For each layer and machine, a string with one [`mark`] per expert, or `.` where the machine has no replica.
fn layers(
    placement: &Placement,
    members: &BTreeMap<NodeId, Member>,
    expert_stats: &BTreeMap<NodeId, ExpertStats>,
) -> BTreeMap<u16, BTreeMap<NodeId, String>> {
    let mut layers = BTreeMap::<u16, BTreeMap<NodeId, String>>::new();
    let empty_rows = || members.keys().map(|&node| (node, String::new())).collect();
    for (&expert, replicas) in &placement.replicas {
        let rows = layers.entry(expert.layer).or_insert_with(empty_rows);
        // Append a `.` for every machine, and then replace it where the machine has a replica.
        rows.values_mut().for_each(|row| row.push('.'));
        for (node, replica) in replicas {
            if let Some(row) = rows.get_mut(node) {
                row.pop();
                row.push(mark(replica, || expert_stats.get(node).map_or(Tier::Memory, |stats| stats.tier(expert))));
            }
        }
    }
    layers
}

/// The letter for a replica at Q4, Q8 or exact precision: `a`, `b` or `c` in memory, `A`, `B` or `C` on disk, and `x`,
/// `y` or `z` on a GPU. A replica that is not loaded yet is `-`.
fn mark(replica: &Replica, tier: impl Fn() -> Tier) -> char {
    let Some(precision) = replica.ready else { return '-' };
    let [q4, q8, exact] = match tier() {
        Tier::Memory => ['a', 'b', 'c'],
        Tier::Disk => ['A', 'B', 'C'],
        Tier::Gpu => ['x', 'y', 'z'],
    };
    match precision {
        Precision::Q4 => q4,
        Precision::Q8 => q8,
        Precision::Exact => exact,
    }
}

/// The routing frequency of each of a layer's experts, scaled so that the mean is 10. It is summed over the recent
/// tokens of all homes. While there are too few such tokens, the counts from `calibration` are used instead.
fn uses(
    layer: u16,
    count: usize,
    calibration: Option<&Vec<u32>>,
    expert_stats: &BTreeMap<NodeId, ExpertStats>,
) -> Vec<u64> {
    let mut chosen = vec![0; count];
    for uses in expert_stats.values().filter_map(|stats| stats.uses.get(&layer)) {
        chosen.iter_mut().zip(uses.iter()).for_each(|(sum, uses)| *sum += u64::from(*uses));
    }
    if let Some(calibration) = calibration
        && chosen.iter().sum::<u64>() < CHOICES_PER_EXPERT * count as u64
    {
        chosen = calibration.iter().map(|uses| u64::from(*uses)).collect();
    }
    let total = chosen.iter().sum::<u64>().max(1);
    chosen.iter().map(|uses| (10 * uses * count as u64 + total / 2) / total).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use coel_common::ledger::Ledger;
    use coel_store::{Cause, Epoch, ExpertId, Model, Move, Peer};
    use serde_bytes::ByteBuf;
    use serde_json::Value;

    use super::super::history::Snapshot;
    use super::*;
    use crate::monitor::role::Condition;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn machine(presence: Presence, stats: Option<NodeStats>) -> Machine {
        let role = Role::of(&ModelRecord::default(), A, Condition::Computing);
        Machine { presence, role, offer: Some(Arc::default()), memory_bytes: Some(1000), stats, tokens_s: Some(7.04) }
    }

    /// Two machines, of which one is down, and a model of one layer of two experts.
    fn facts() -> Facts {
        let member = |name: &str| Member {
            peer: Peer(vec![]),
            name: name.into(),
            addresses: vec!["/ip4/10.0.0.7".into()],
            ..Member::default()
        };
        let replica = |precision, ready| Replica { precision, ready };
        let replicas = [
            (ExpertId::new(3, 0), [(A, replica(Precision::Exact, Some(Precision::Exact)))].into()),
            (
                ExpertId::new(3, 1),
                [(A, replica(Precision::Q4, Some(Precision::Q4))), (B, replica(Precision::Q8, None))].into(),
            ),
        ];
        let model = ModelId([7; 32]);
        let placement = Placement { epoch: Epoch(4), model, replicas: replicas.into(), trunk_ready: BTreeSet::new() };
        let popularity = vec![vec![], vec![], vec![], vec![30, 10]];
        let registration = Arc::new(Model { name: "tiny".into(), popularity, ..Model::default() });
        let mut record = ModelRecord { registration, placement: Some(placement), ..ModelRecord::default() };
        let ledger = Ledger { trunk_bytes: 300, expert_bytes: 200, ..Ledger::default() };
        let stats = NodeStats { ledger: Some(ledger), round_trip_us: [(B, 1234)].into(), ..NodeStats::default() };
        let waiting = "the disk of /home/anna is full";
        let mut shed = Move::new(B, Cause::MemoryPressure);
        shed.handed.insert(A, 212);
        record.moves.push_back(shed);
        let state = MeshState {
            members: [(A, member("desk")), (B, member("attic"))].into(),
            models: [(model, Arc::new(record))].into(),
            ..MeshState::default()
        };
        let busy = NodeAllowance {
            node: A,
            name: "desk".into(),
            memory_budget_bytes: 1000,
            memory_bytes: 1000,
            memory_pressure: false,
            busy: true,
            critical: false,
        };
        let hop = json!({"node": 1, "name": "desk", "device": 1, "device_name": "cuda:1", "layers": [0, 4], "trunk": "q4",
                         "trunk_wanted": "q4", "state": "running"});
        let pending = json!({"revision": 1, "stages": [hop], "fetched": [], "waiting": [1]});
        Facts {
            deployment: serde_json::from_value(json!({"stages": [hop], "route": [hop], "pending": pending})).unwrap(),
            details: PlacementDetails { allowances: vec![busy], ..PlacementDetails::default() },
            idle: vec![IdleMember { node: B, name: "attic".into(), reason: waiting.into() }],
            node: A,
            state: Arc::new(state),
            model: Some(model),
            leader: Some(A),
            readiness: Readiness {
                ready: false,
                waiting_for: Some(waiting.into()),
                problem: None,
                coverage: 1.0,
                bytes_assigned: 0,
                bytes_held: 0,
            },
            warnings: vec!["attic is down".into()],
            machines: [(A, machine(Presence::Own, Some(stats.clone()))), (B, machine(Presence::Down, Some(stats)))]
                .into(),
        }
    }

    fn told(facts: &Facts, experts: &BTreeMap<NodeId, ExpertStats>, audience: Audience) -> Value {
        let mut history = History::default();
        history.note(Snapshot::new(facts.state.clone(), facts.model, None, &facts.machines), 0);
        history.note(Snapshot::new(facts.state.clone(), facts.model, facts.leader, &facts.machines), 5);
        let experts = super::experts(&facts.state, facts.model, experts);
        let news = overview(facts, experts, &history).news(&Overview::default(), audience);
        serde_json::from_str(&news.unwrap()).unwrap()
    }

    #[test]
    fn overview_parts_reflect_the_facts() {
        let told = told(&facts(), &BTreeMap::new(), Audience::KeyHolders);
        let health = json!({ "self": 1, "leader": 1, "ready": false, "replicas_wanted": 2, "precision_frozen": false });
        assert_eq!(told["health"], health);
        assert_eq!(told["words"]["moves"][0]["text"], "attic: memory pressure, handed 212 experts to desk");
        assert_eq!(told["moves"][0]["text"], "node 2: memory pressure, handed 212 experts to node 1");
        assert_eq!(
            (&told["node/1"]["load"], &told["node/2"]["load"]),
            (&json!("busy with other programs"), &Value::Null)
        );
        assert_eq!(told["words"]["names"], json!({ "1": "desk", "2": "attic" }));
        assert_eq!(told["words"]["model"], "tiny");
        assert_eq!(told["words"]["idle"], json!({ "2": "the disk of /home/anna is full" }));
        assert_eq!(told["words"]["devices"], json!({ "1/1": "cuda:1" }));
        assert_eq!(told["deployment"]["route"][0]["layers"], json!([0, 4]));
        let desk = &told["node/1"];
        assert_eq!(
            (&desk["memory"]["trunk"], &desk["tokens_s"], &desk["round_trip_ms"]),
            (&json!(300), &json!(7.0), &json!({ "2": 1.2 }))
        );
        let attic = &told["node/2"];
        assert_eq!(
            (&attic["presence"], &attic["memory"], &attic["tokens_s"]),
            (&json!("down"), &Value::Null, &Value::Null)
        );
        assert_eq!(told["layer/3"], json!({ "1": "ca", "2": ".-" }));
        assert_eq!(told["use/3"], json!([15, 5]), "by the import's text");
        assert_eq!(told["event/0"], json!({ "at_ms": 5, "kind": "leads", "node": 1 }));
    }

    #[test]
    fn expert_stats_set_usage_and_tier() {
        let row = |bytes: &[u8]| BTreeMap::from([(3, ByteBuf::from(bytes))]);
        // A peer may report more experts than the layer has.
        let experts = ExpertStats { uses: row(&[2, 8, 255]), tiers: row(&[2, 1, 1]) };
        let told = told(&facts(), &[(A, experts)].into(), Audience::Anyone);
        assert_eq!((&told["layer/3"]["1"], &told["use/3"]), (&json!("zA"), &json!([4, 16])));
    }

    #[test]
    fn names_are_hidden_without_the_api_key() {
        let told = told(&facts(), &BTreeMap::new(), Audience::Anyone).to_string();
        for private in ["desk", "attic", "tiny", "10.0.0.7", "anna", "cuda"] {
            assert!(!told.contains(private), "{private} in {told}");
        }
        assert!(told.contains("round_trip_ms"));
    }
}
