//! The dashboard's list of recent mesh events.
//!
//! [`History`] derives events by comparing consecutive snapshots, so other modules need not report events. Invariants:
//! at most [`EVENTS_MAX`] events are kept, and a continuing activity, such as loading experts, is merged into one
//! event. Pure: time is an argument.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coel_store::{MeshState, ModelId, ModelRecord, NodeId, NodeLabels, Placement, Stages};
use serde::Serialize;

use super::parts::{Machine, Presence};
use crate::monitor::role::{Condition, Role};
use crate::monitor::status::record_of;

const EVENTS_MAX: usize = 50;
/// Maximum gap between two events that are merged.
const MERGE_WINDOW_MS: u64 = 60_000;

/// A change in the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum Event {
    /// A node was admitted.
    Joined { node: NodeId },
    /// A node left, or was removed.
    Left { node: NodeId },
    /// A node went down.
    Down { node: NodeId },
    /// A node came back up.
    Back { node: NodeId },
    /// A node became the leader.
    Leads { node: NodeId },
    /// A new placement has added or removed replicas, compared with the previous one.
    Placed { epoch: u64, added: usize, removed: usize },
    /// The stages changed. `stages` is 0 if each node runs all layers.
    Split { stages: usize },
    /// A node has loaded experts, or reloaded them at another precision. `experts` is the number that it then held.
    Loaded { node: NodeId, experts: usize },
    /// A node has fetched weights.
    Fetched { node: NodeId, bytes: u64 },
}

impl Event {
    /// Merges `later` into this event if it continues the same activity.
    fn and(self, later: Self) -> Option<Self> {
        match (self, later) {
            (Self::Loaded { node, .. }, Self::Loaded { node: later_node, .. }) if node == later_node => Some(later),
            (Self::Fetched { node, bytes }, Self::Fetched { node: later_node, bytes: more }) if node == later_node => {
                Some(Self::Fetched { node, bytes: bytes.saturating_add(more) })
            }
            _ => None,
        }
    }
}

/// An event, with the time of its latest update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Entry {
    pub at_ms: u64,
    #[serde(flatten)]
    pub event: Event,
}

/// A snapshot of the mesh.
#[derive(Debug, Clone)]
pub struct Snapshot {
    state: Arc<MeshState>,
    /// The model whose placement and stages count.
    model: Option<ModelId>,
    leader: Option<NodeId>,
    down: BTreeSet<NodeId>,
    stages: Stages,
    /// The total bytes of weights that each node has fetched. Nodes that have sent no statistics are absent.
    fetched_bytes: BTreeMap<NodeId, u64>,
}

impl Snapshot {
    pub fn new(
        state: Arc<MeshState>,
        model: Option<ModelId>,
        leader: Option<NodeId>,
        machines: &BTreeMap<NodeId, Machine>,
    ) -> Self {
        let down = machines.iter().filter(|(_, machine)| machine.presence == Presence::Down);
        let fetched =
            machines.iter().filter_map(|(&node, machine)| Some((node, machine.stats.as_ref()?.fetched_bytes)));
        let down = down.map(|(&node, _)| node).collect();
        let record = record_of(&state, model);
        let stages = if record.placement.is_some() { record.deployment.stages.clone() } else { Stages::new() };
        Self { state, model, leader, down, stages, fetched_bytes: fetched.collect() }
    }

    fn placement(&self) -> Option<&Placement> {
        record_of(&self.state, self.model).placement.as_ref()
    }
}

/// The latest events, keyed by an increasing sequence number.
#[derive(Debug, Default)]
pub struct History {
    events: BTreeMap<u64, Entry>,
    last: Option<Snapshot>,
    /// The name of every member seen so far, including former ones.
    names: BTreeMap<NodeId, String>,
}

impl History {
    /// Records the events since the previous snapshot. The first call only sets the baseline.
    pub fn note(&mut self, mut now: Snapshot, now_ms: u64) {
        self.names.extend(now.state.members.iter().map(|(&node, member)| (node, member.name.clone())));
        if let Some(mut last) = self.last.take() {
            // A new member's counter starts at 0.
            let newcomers = now.state.members.keys().filter(|node| !last.state.members.contains_key(node));
            last.fetched_bytes.extend(newcomers.map(|&node| (node, 0)));
            differences(&last, &now).into_iter().for_each(|event| self.add(event, now_ms));
            // A counter or leader that this snapshot lacks keeps its last known value.
            last.fetched_bytes.append(&mut now.fetched_bytes);
            now = Snapshot { leader: now.leader.or(last.leader), fetched_bytes: last.fetched_bytes, ..now };
        }
        self.last = Some(now);
    }

    /// Appends an event. If it continues a recent one, that one is removed and merged into it.
    fn add(&mut self, event: Event, now_ms: u64) {
        let recent = self.events.iter().rev().take_while(|(_, entry)| entry.at_ms + MERGE_WINDOW_MS >= now_ms);
        let merged = recent.filter_map(|(&number, entry)| Some((number, entry.event.and(event)?))).next();
        let number = self.events.last_key_value().map_or(0, |(number, _)| number + 1);
        let event = match merged {
            Some((earlier_number, merged)) => {
                self.events.remove(&earlier_number);
                merged
            }
            None => event,
        };
        self.events.insert(number, Entry { at_ms: now_ms, event });
        if self.events.len() > EVENTS_MAX {
            self.events.pop_first();
        }
    }

    /// The events, oldest first.
    pub fn events(&self) -> &BTreeMap<u64, Entry> {
        &self.events
    }

    /// The labels of members, as in `coel status`, and of former members.
    pub fn labels(&self, state: &MeshState) -> BTreeMap<NodeId, String> {
        let mut labels = NodeLabels::new(self.names.iter().map(|(&node, name)| (node, name.as_str()))).into_map();
        labels.extend(state.labels().into_map());
        labels
    }
}

/// The events between two snapshots.
fn differences(before: &Snapshot, now: &Snapshot) -> Vec<Event> {
    let were = &before.state.members;
    let are = &now.state.members;
    let mut events: Vec<_> =
        are.keys().filter(|node| !were.contains_key(node)).map(|&node| Event::Joined { node }).collect();
    events.extend(were.keys().filter(|node| !are.contains_key(node)).map(|&node| Event::Left { node }));
    events.extend(now.down.difference(&before.down).map(|&node| Event::Down { node }));
    events.extend(
        before.down.difference(&now.down).filter(|node| are.contains_key(node)).map(|&node| Event::Back { node }),
    );
    if let Some(node) = now.leader
        && now.leader != before.leader
    {
        events.push(Event::Leads { node });
    }
    let ranges =
        |seen: &Snapshot| seen.stages.iter().map(|(slot, stage)| (*slot, stage.layers.clone())).collect::<Vec<_>>();
    if ranges(before) != ranges(now) {
        events.push(Event::Split { stages: now.stages.len() });
    }
    if !Arc::ptr_eq(&before.state, &now.state) {
        events.extend(placed(before.placement(), record_of(&now.state, now.model)));
    }
    events.extend(now.fetched_bytes.iter().filter_map(|(&node, &fetched)| {
        let bytes = fetched.saturating_sub(*before.fetched_bytes.get(&node)?);
        (bytes > 0).then_some(Event::Fetched { node, bytes })
    }));
    events
}

/// The events between two placements.
fn placed(before: Option<&Placement>, record: &ModelRecord) -> Vec<Event> {
    let Some(now) = &record.placement else { return Vec::new() };
    let mut added = 0;
    let mut kept = 0;
    let mut loaded = BTreeSet::new();
    for (expert, replicas) in &now.replicas {
        let held = before.and_then(|before| before.replicas.get(expert));
        for (&node, replica) in replicas {
            let was = held.and_then(|held| held.get(&node));
            if was.is_some() {
                kept += 1;
            } else {
                added += 1;
            }
            if replica.ready.is_some() && replica.ready != was.and_then(|was| was.ready) {
                loaded.insert(node);
            }
        }
    }
    let replicas_before = before.map_or(0, |before| before.replicas.values().map(BTreeMap::len).sum());
    let removed = replicas_before - kept;
    let is_new_epoch = before.is_none_or(|before| before.epoch != now.epoch);
    let placed = (is_new_epoch && added + removed > 0).then_some(Event::Placed { epoch: now.epoch.0, added, removed });
    let loaded = loaded
        .into_iter()
        .map(|node| Event::Loaded { node, experts: Role::of(record, node, Condition::Computing).experts });
    placed.into_iter().chain(loaded).collect()
}

#[cfg(test)]
mod tests {
    use coel_store::{Epoch, ExpertId, Member, ModelId, Peer, Precision, Replica, Slot, Stage};

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn seen(members: &[NodeId], down: &[NodeId], placement: Option<Placement>) -> Snapshot {
        let member = |node: &NodeId| {
            let member =
                Member { peer: Peer(vec![]), name: format!("n{node}"), addresses: vec![], ..Member::default() };
            (*node, member)
        };
        let state = MeshState {
            members: members.iter().map(member).collect(),
            template: ModelRecord { placement, ..ModelRecord::default() }.into(),
            ..MeshState::default()
        };
        let down = down.iter().copied().collect();
        Snapshot {
            state: Arc::new(state),
            model: None,
            leader: Some(A),
            down,
            stages: Stages::new(),
            fetched_bytes: BTreeMap::new(),
        }
    }

    /// A placement of one layer's experts. Each expert lists its holders, and whether they have loaded it.
    fn placement(epoch: u64, experts: &[&[(NodeId, bool)]]) -> Option<Placement> {
        let replica = |(node, ready): &(NodeId, bool)| {
            (*node, Replica { precision: Precision::Q8, ready: ready.then_some(Precision::Q8) })
        };
        let holders = experts.iter().map(|holders| holders.iter().map(replica).collect());
        let replicas = (0..).map(|index| ExpertId::new(0, index)).zip(holders).collect();
        Some(Placement { epoch: Epoch(epoch), model: ModelId([0; 32]), replicas, trunk_ready: BTreeSet::new() })
    }

    fn events(history: &History) -> Vec<Event> {
        history.events().values().map(|entry| entry.event).collect()
    }

    #[test]
    fn membership_and_leader_changes_are_recorded() {
        let mut history = History::default();
        history.note(seen(&[A], &[], None), 0);
        assert_eq!(events(&history), [], "there was nothing before");
        history.note(seen(&[A, B], &[], None), 1);
        history.note(seen(&[A, B], &[B], None), 2);
        history.note(Snapshot { leader: None, ..seen(&[A, B], &[B], None) }, 3);
        history.note(seen(&[A, B], &[], None), 4);
        history.note(Snapshot { leader: Some(B), ..seen(&[A, B], &[A], None) }, 5);
        history.note(Snapshot { leader: Some(B), ..seen(&[B], &[], None) }, 6);
        let [joined, down, back] = [Event::Joined { node: B }, Event::Down { node: B }, Event::Back { node: B }];
        let then = [Event::Down { node: A }, Event::Leads { node: B }, Event::Left { node: A }];
        assert_eq!(events(&history), [&[joined, down, back][..], &then].concat());
        assert_eq!(history.labels(&MeshState::default())[&A], "n1", "its events still name it");
    }

    #[test]
    fn a_layer_change_is_an_event_but_a_precision_change_is_not() {
        let mut history = History::default();
        let staged =
            |trunk| [(A, 0..2), (B, 2..4)].map(|(node, layers)| (Slot::new(node, 0), Stage::new(layers, trunk)));
        for stages in [Stages::new(), staged(Precision::Q4).into(), staged(Precision::Q8).into(), Stages::new()] {
            history.note(Snapshot { stages, ..seen(&[A, B], &[], None) }, 0);
        }
        assert_eq!(events(&history), [Event::Split { stages: 2 }, Event::Split { stages: 0 }]);
    }

    #[test]
    fn continuing_activity_is_merged_into_one_event() {
        let mut history = History::default();
        let at = |placement| seen(&[A, B], &[], placement);
        history.note(at(None), 0);
        history.note(at(placement(1, &[&[(A, false)], &[(A, false), (B, false)]])), 1);
        history.note(at(placement(1, &[&[(A, true)], &[(A, false), (B, true)]])), 2);
        history.note(at(placement(2, &[&[(A, true)], &[(A, true)]])), 3);
        let loaded = |node, experts| Event::Loaded { node, experts };
        let placed = |epoch, added, removed| Event::Placed { epoch, added, removed };
        assert_eq!(events(&history), [placed(1, 3, 0), loaded(B, 1), placed(2, 0, 1), loaded(A, 2)]);
        let later = 4 + MERGE_WINDOW_MS;
        history.note(at(placement(2, &[&[(A, true)], &[(A, true), (B, true)]])), later);
        assert_eq!(events(&history)[4..], [loaded(B, 1)], "a later occurrence is a separate event");
        history.note(at(placement(3, &[&[(A, true)], &[(A, true)]])), later);
        history.note(at(placement(4, &[&[(A, true), (B, true)], &[(A, true)]])), later);
        assert_eq!(events(&history).last(), Some(&loaded(B, 1)), "the dropped expert no longer counts");
    }

    #[test]
    fn each_placement_counts_only_its_own_replicas() {
        let mut history = History::default();
        let alone: &[_] = &[(A, false)];
        let both: &[_] = &[(A, false), (B, false)];
        for (epoch, holders) in [(1, alone), (2, both), (3, alone), (4, both), (5, both)] {
            history.note(seen(&[A, B], &[], placement(epoch, &[holders])), epoch);
        }
        let placed = |epoch, added, removed| Event::Placed { epoch, added, removed };
        assert_eq!(events(&history), [placed(2, 1, 0), placed(3, 0, 1), placed(4, 1, 0)]);
    }

    #[test]
    fn fetch_events_are_derived_from_counters() {
        let mut history = History::default();
        let mut note = |now_ms, members: &[NodeId], bytes: &[(NodeId, u64)]| {
            history
                .note(Snapshot { fetched_bytes: bytes.iter().copied().collect(), ..seen(members, &[], None) }, now_ms);
        };
        note(0, &[A], &[(A, 5)]);
        note(1, &[A, B], &[(A, 8)]);
        note(2, &[A, B], &[(B, 100)]);
        note(3, &[A, B], &[(A, 9), (B, 120)]);
        // Node A has restarted.
        note(4, &[A, B], &[(A, 0), (B, 120)]);
        let fetched = |node, bytes| Event::Fetched { node, bytes };
        assert_eq!(events(&history), [Event::Joined { node: B }, fetched(A, 4), fetched(B, 120)]);
    }

    #[test]
    fn only_the_latest_events_are_kept() {
        let mut history = History::default();
        for turn in 0..200 {
            history.note(seen(&[A, B], if turn % 2 == 0 { &[] } else { &[B] }, None), turn);
        }
        assert_eq!(history.events().len(), EVENTS_MAX);
        assert_eq!(
            history.events().last_key_value().unwrap(),
            (&198, &Entry { at_ms: 199, event: Event::Down { node: B } })
        );
    }
}
