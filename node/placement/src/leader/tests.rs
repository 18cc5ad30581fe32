mod dense;
mod load;

use std::assert_matches;
use std::sync::Arc;

use coel_kernels::kv::KvPrecision;
use coel_store::{
    Assignment, BlobEntry, BlobId, Bounds, Epoch, ExpertId, MANIFEST_FORMAT as FORMAT, Manifest, Member, MeshState,
    Model, ModelId, ModelRecord, PartEntry, Peer, Placement, Precision, Replica, Slices,
};
use coel_weights::config::ModelSpec;

use super::*;
use crate::budget::{ModelSizes, Offer};
use crate::tests::state::{record_mut, with_model};
use crate::{Liveness, MemberFacts, ModelFacts, Traffic, Unplaceable};

const MODEL: ModelId = ModelId([7; 32]);
const EXPERTS: u16 = 4;
const EXACT: u64 = 160;

/// Experts of 160 bytes, 90 at Q8 and 50 at Q4, beside a small trunk, with the configuration of the bundled model.
fn model(experts: u16) -> ModelFacts {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../model/fixture");
    let config = ModelSpec::parse(&std::fs::read_to_string(dir.join("config.json")).unwrap()).unwrap();
    let blob = |name: String, bytes| BlobEntry { id: BlobId::of(name.as_bytes()), bytes, chunks: Vec::new() };
    let slices = |name: &str, [exact, base, refine]: [u64; 3]| Slices {
        exact: blob(format!("{name} exact"), exact),
        base: Some(blob(format!("{name} base"), base)),
        refine: Some(blob(format!("{name} refine"), refine)),
    };
    let expert = |index: u16| (ExpertId::new(0, index), slices(&index.to_string(), [EXACT, 50, 40]));
    let manifest = Manifest {
        format: FORMAT,
        architecture: "Test".into(),
        files: Vec::new(),
        trunk: vec![PartEntry { name: "head".into(), slices: slices("head", [1000, 300, 200]) }],
        experts: (0..experts).map(expert).collect(),
    };
    let sizes = ModelSizes::of(&manifest, 10, &config);
    ModelFacts { id: MODEL, manifest: Arc::new(manifest), sizes: Arc::new(sizes) }
}

/// A mesh as seen by node 1, its leader.
struct World {
    facts: PlanFacts,
    leader: Leader,
    start: Instant,
}

impl World {
    /// Each node has memory for `rooms[i]` exact experts. The first has every blob.
    fn new(rooms: &[u64]) -> Self {
        Self::of(model(EXPERTS), rooms)
    }

    fn of(model: ModelFacts, rooms: &[u64]) -> Self {
        let mut facts = PlanFacts {
            node: NodeId(1),
            leader: Some(NodeId(1)),
            state: with_model(MODEL, Model { name: "test".into(), ..Model::default() }),
            model: Some(model),
            reports: Arc::new(BTreeMap::from([(NodeId(1), HomeReport::default())])),
            ..PlanFacts::default()
        };
        for (id, room) in (1..).zip(rooms) {
            let member = Member {
                peer: Peer(vec![id as u8]),
                name: format!("node-{id}"),
                addresses: vec![],
                ..Member::default()
            };
            Arc::make_mut(&mut facts.state.whole).members.insert(NodeId(id), member);
            let offer = offer(facts.model.as_ref().unwrap(), *room, id == 1);
            facts.members.insert(NodeId(id), MemberFacts { liveness: Liveness::Up, offer: Some(Arc::new(offer)) });
        }
        Self { facts, leader: Leader::default(), start: Instant::now() }
    }

    fn state(&mut self) -> &mut MeshState {
        Arc::make_mut(&mut self.facts.state.whole)
    }

    fn record(&mut self) -> &mut ModelRecord {
        record_mut(&mut self.facts.state)
    }

    /// The effects at time `seconds`.
    fn effects(&mut self, seconds: u64) -> Vec<Effect> {
        self.leader.decide(&self.facts, self.start + Duration::from_secs(seconds)).effects
    }

    fn set(&mut self, node: u64, liveness: Liveness) {
        self.facts.members.get_mut(&NodeId(node)).unwrap().liveness = liveness;
    }

    /// The effects at time `seconds`, without voter reconciliation.
    fn at(&mut self, seconds: u64) -> Vec<Effect> {
        let mut effects = self.effects(seconds);
        effects.retain(|effect| !matches!(effect, Effect::ReconcileVoters(_)));
        effects
    }

    /// The presence used to reconcile voters at time `seconds`.
    fn presence(&mut self, seconds: u64) -> Presence {
        let effects = self.effects(seconds);
        let found = effects.into_iter().find_map(|effect| match effect {
            Effect::ReconcileVoters(presence) => Some(presence),
            _ => None,
        });
        found.expect("a leader reconciles the voters")
    }

    /// The placement proposed at time `seconds`, if any.
    fn proposed(&mut self, seconds: u64) -> Option<Assignment> {
        self.at(seconds).into_iter().find_map(|effect| match effect {
            Effect::Propose { command: Command::Place { replicas, .. }, .. } => Some(replicas),
            _ => None,
        })
    }

    /// Applies a proposal, with all replicas ready.
    fn apply(&mut self, replicas: &Assignment) {
        let epoch = Epoch(self.facts.state.epoch().0 + 1);
        let ready = |(&node, &precision): (&NodeId, &Precision)| (node, Replica { precision, ready: Some(precision) });
        let replicas = replicas.iter().map(|(&expert, nodes)| (expert, nodes.iter().map(ready).collect())).collect();
        self.record().placement = Some(Placement { epoch, model: MODEL, replicas, trunk_ready: BTreeSet::new() });
    }

    /// A mesh whose placement has converged.
    fn settled(rooms: &[u64]) -> Self {
        let mut world = Self::new(rooms);
        world.settle(0);
        world
    }

    /// Applies proposals at time `seconds` until there are no more.
    fn settle(&mut self, seconds: u64) {
        while let Some(replicas) = self.proposed(seconds) {
            self.apply(&replicas);
        }
    }

    fn has(&self, node: u64, experts: std::ops::Range<u16>) -> bool {
        let replicas = &self.facts.state.placement().unwrap().replicas;
        experts.into_iter().all(|index| replicas[&ExpertId::new(0, index)].contains_key(&NodeId(node)))
    }
}

fn offer(model: &ModelFacts, room: u64, complete: bool) -> Offer {
    Offer {
        memory_bytes: model.sizes.fixed_bytes(16, Precision::Exact) + room * EXACT,
        kv_tokens: 16,
        kv: Some(KvPrecision::default()),
        accepts: Bounds::AUTO,
        trunk: Some(Precision::Exact),
        complete_models: if complete { vec![MODEL] } else { Vec::new() },
        ..Offer::default()
    }
}

fn holders(replicas: &Assignment) -> BTreeSet<u64> {
    replicas.values().flat_map(|nodes| nodes.keys().map(|node| node.0)).collect()
}

#[test]
fn a_first_placement_covers_the_model_and_then_nothing_is_proposed() {
    let mut world = World::new(&[4, 4]);
    let first = world.proposed(0).unwrap();
    assert!(first.len() == usize::from(EXPERTS) && first.values().all(|nodes| nodes.len() == 2), "{first:?}");
    assert_eq!(world.proposed(1).as_ref(), Some(&first), "it was not applied: proposed again");
    world.apply(&first);
    assert_eq!((world.at(2), world.at(3)), (vec![], vec![]));
}

#[test]
fn experts_follow_traffic_at_most_once_a_minute() {
    // Full nodes must swap their sole replicas.
    (10..16).for_each(follows);
}

fn follows(room: u64) {
    let mut world = World::of(model(16), &[room; 2]);
    world.settle(0);
    // Each home needs eight experts, four at a time.
    let needs = |first: u16| {
        let tokens = (0..256u16).flat_map(|token| (0..4).map(move |slot| first + (token * 3 + slot * 2) % 8));
        Traffic::seen(4, BTreeMap::from([(0, tokens.collect())]))
    };
    let need = |world: &mut World, first: [u16; 2]| {
        let reports = first.map(|first| HomeReport { traffic: Some(needs(first)), ..HomeReport::default() });
        let homes = [1, 2].map(NodeId).into_iter().zip(reports);
        world.facts.reports = Arc::new(homes.collect());
    };
    need(&mut world, [8, 0]);
    world.settle(1);
    assert!(world.has(1, 8..16) && world.has(2, 0..8), "{room}");
    need(&mut world, [0, 8]);
    assert_eq!(world.at(60), vec![], "the previous reports are under a minute old");
    let awaited = PlanFacts { has_waiting_command: true, ..world.facts.clone() };
    let effects = world.leader.decide(&awaited, world.start + Duration::from_secs(61)).effects;
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })), "a command is waiting");
    world.settle(61);
    assert!(world.has(1, 0..8) && world.has(2, 8..16), "{room}");
    assert_eq!(world.at(200), vec![]);
    // Constantly changing traffic causes a bounded number of moves.
    let mut moves = 0;
    for minute in 4..124 {
        need(&mut world, if minute % 2 == 0 { [8, 0] } else { [0, 8] });
        let before = world.facts.state.placement().cloned();
        world.settle(minute * 60);
        moves += usize::from(world.facts.state.placement() != before.as_ref());
    }
    assert!((10..=12).contains(&moves), "{moves} in two hours");
}

#[test]
fn followers_emit_nothing_but_track_downtime() {
    let mut world = World::settled(&[4, 4, 4]);
    world.facts.leader = Some(NodeId(2));
    world.set(3, Liveness::Down);
    assert_eq!((world.effects(1), world.effects(40)), (vec![], vec![]));
    world.facts.leader = Some(NodeId(1));
    let without = world.proposed(41).unwrap();
    assert!(!holders(&without).contains(&3), "{without:?}");
}

#[test]
fn planning_waits_for_offers_until_the_timeout() {
    let mut world = World::new(&[4, 4]);
    world.facts.members.get_mut(&NodeId(2)).unwrap().offer = None;
    assert_eq!((world.at(0), world.at(29)), (vec![], vec![]));
    assert_eq!(holders(&world.proposed(30).unwrap()), BTreeSet::from([1]), "node 2 runs another version");
    world.facts.members.get_mut(&NodeId(2)).unwrap().offer =
        Some(Arc::new(offer(world.facts.model.as_ref().unwrap(), 4, false)));
    assert_eq!(holders(&world.proposed(31).unwrap()), BTreeSet::from([1, 2]));
    // Without the manifest there is nothing to plan with.
    world.facts.model = None;
    assert_eq!(world.at(32), vec![]);
}

#[test]
fn a_new_leader_moves_nothing_until_latencies_are_reported() {
    let mut world = World::settled(&[2, 2]);
    world.leader = Leader::default();
    world.facts.reports = Arc::default();
    // Node 2 now has enough memory for more replicas.
    let more = offer(world.facts.model.as_ref().unwrap(), 4, false);
    world.facts.members.get_mut(&NodeId(2)).unwrap().offer = Some(Arc::new(more));
    assert_eq!((world.at(0), world.at(9)), (vec![], vec![]));
    world.facts.reports = Arc::new(BTreeMap::from([(NodeId(1), HomeReport::default())]));
    assert!(world.proposed(10).is_some());
    // A first placement does not wait for reports.
    let mut world = World::new(&[2, 2]);
    world.facts.reports = Arc::default();
    assert!(world.proposed(0).is_some());
}

#[test]
fn a_member_may_vote_once_it_has_been_up_for_a_while() {
    let mut world = World::new(&[4, 4, 4]);
    world.set(3, Liveness::Down);
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    assert_eq!(world.presence(0), Presence { up: nodes(&[1, 2]), ..Presence::default() });
    world.set(3, Liveness::Up);
    assert_eq!(world.presence(1), Presence { up: nodes(&[1, 2, 3]), ..Presence::default() });
    assert_eq!(world.presence(2).steady, nodes(&[1, 2]));
    // Being suspected restarts the timer.
    world.set(2, Liveness::Suspect);
    assert_eq!(world.presence(3), Presence { up: nodes(&[1, 3]), steady: nodes(&[1, 3]), lost: nodes(&[]) });
    world.set(2, Liveness::Up);
    assert_eq!((world.presence(4).steady, world.presence(6).steady), (nodes(&[1, 3]), nodes(&[1, 2, 3])));
}

#[test]
fn a_member_that_is_down_is_awaited_then_given_up_and_loses_its_vote() {
    let mut world = World::settled(&[4, 4, 4]);
    let placed = world.facts.state.placement().cloned().unwrap();
    let victim = placed.replicas.values().flat_map(BTreeMap::keys).find(|node| node.0 != 1).unwrap().0;
    world.set(victim, Liveness::Down);
    assert_eq!(world.at(1), vec![], "just lost");
    let awaited = LeaderReport { awaited: BTreeSet::from([NodeId(victim)]), ..LeaderReport::default() };
    assert_eq!(world.at(3), vec![Effect::Report(awaited)], "every expert has another holder, so nothing moves");
    assert_eq!(world.at(29), vec![]);
    let effects = world.effects(31);
    let presence = world.presence(31);
    assert_eq!(presence.lost, BTreeSet::from([NodeId(victim)]));
    assert!(!presence.up.contains(&NodeId(victim)) && presence.up.len() == 2, "{presence:?}");
    assert!(effects.contains(&Effect::Report(LeaderReport::default())), "{effects:?}");
    let replaced = world.proposed(32).unwrap();
    assert!(!holders(&replaced).contains(&victim), "{replaced:?}");
    // The node returns, and every expert stays covered.
    world.apply(&replaced);
    world.set(victim, Liveness::Up);
    assert!(world.proposed(33).is_none_or(|replicas| replicas.values().all(|nodes| !nodes.is_empty())));
}

#[test]
fn a_member_on_another_release_keeps_its_vote_and_its_experts() {
    let mut world = World::settled(&[4, 4, 4]);
    let placed = world.facts.state.placement().cloned().unwrap();
    let old = *placed.replicas.values().flat_map(BTreeMap::keys).find(|node| node.0 != 1).unwrap();
    world.set(old.0, Liveness::Down);
    world.facts.incompatible.insert(old);
    for seconds in [1, 3, 31, 3600] {
        for effect in world.effects(seconds) {
            match effect {
                Effect::ReconcileVoters(presence) => assert!(presence.lost.is_empty(), "{presence:?}"),
                Effect::Report(report) => assert_eq!(report.awaited, BTreeSet::from([old])),
                other => panic!("{other:?}"),
            }
        }
    }
    // Once it is stopped for its upgrade, the normal restart timeout applies.
    world.facts.incompatible.clear();
    assert!(world.presence(3601).lost.is_empty() && world.presence(3630).lost.is_empty());
    assert_eq!(world.presence(3631).lost, BTreeSet::from([old]));
}

#[test]
fn a_shortfall_is_reported_and_blocks_the_first_placement() {
    let mut world = World::new(&[1]);
    let effects = world.at(0);
    let [Effect::Report(LeaderReport { problem: Some(problem), .. })] = &effects[..] else { panic!("{effects:?}") };
    assert!(problem.contains("B is missing"), "{problem}");
    assert_eq!(world.at(1), vec![], "it is reported once");
    // A second node adds enough memory, which clears the problem.
    let model = world.facts.model.clone().unwrap();
    let member = Member { peer: Peer(vec![2]), name: "node-2".into(), addresses: vec![], ..Member::default() };
    world.state().members.insert(NodeId(2), member);
    let offer = Some(Arc::new(offer(&model, 4, false)));
    world.facts.members.insert(NodeId(2), MemberFacts { liveness: Liveness::Up, offer });
    let effects = world.at(2);
    assert!(effects.contains(&Effect::Report(LeaderReport::default())), "{effects:?}");
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })), "{effects:?}");
}

#[test]
fn an_admitted_member_that_never_appears_gets_no_vote_and_is_removed() {
    let mut world = World::settled(&[4, 4, 4]);
    for node in [2, 3] {
        world.state().members.get_mut(&NodeId(node)).unwrap().awaited = true;
    }
    world.set(2, Liveness::Down);
    assert_eq!(world.presence(1).up, BTreeSet::from([NodeId(1), NodeId(3)]));
    assert_eq!(world.presence(60).steady, BTreeSet::from([NodeId(1)]), "node 3 is up, but still awaited");
    world.state().members.get_mut(&NodeId(3)).unwrap().awaited = false;
    assert_eq!(world.presence(61).steady, BTreeSet::from([NodeId(1), NodeId(3)]));
    let forgets = |effects: Vec<Effect>| effects.contains(&Effect::Forget(NodeId(2)));
    assert!(!forgets(world.at(590)));
    assert!(forgets(world.at(602)));
    world.set(2, Liveness::Up);
    assert!(!forgets(world.at(603)), "it appeared after all");
}

#[test]
fn a_leaving_member_hands_over_before_it_is_emptied() {
    let mut world = World::settled(&[4, 4]);
    world.apply(&(0..EXPERTS).map(|e| (ExpertId::new(0, e), [(NodeId(2), Precision::Exact)].into())).collect());
    world.state().members.get_mut(&NodeId(2)).unwrap().leaving = true;
    let step = world.proposed(0).unwrap();
    assert_eq!(holders(&step), BTreeSet::from([1, 2]), "node 2 serves until node 1 is ready");
    world.apply(&step);
    assert_eq!(holders(&world.proposed(1).unwrap()), BTreeSet::from([1]));
}

#[test]
fn a_member_can_be_spared_if_the_others_have_the_memory() {
    let world = World::settled(&[4, 4]);
    assert_eq!(world.facts.can_spare(NodeId(2)), Ok(()));
    let mut small = World::settled(&[1, 4]);
    let Err(Unplaceable::Short(why)) = small.facts.can_spare(NodeId(2)) else { panic!("node 1 has no room") };
    assert!(why.starts_with("without this node, ") && why.contains("B is missing"), "{why}");
    assert_eq!(small.facts.can_hold(Bounds::only(Precision::Q8)), Ok(()));
    small.facts.members.get_mut(&NodeId(2)).unwrap().offer = None;
    assert_matches!(small.facts.can_hold(Bounds::AUTO), Err(Unplaceable::NotYet(_)));
    small.facts.model = None;
    assert_matches!(small.facts.can_spare(NodeId(2)), Err(Unplaceable::NotYet(_)));
    small.state().models.clear();
    assert_eq!(small.facts.can_spare(NodeId(2)), Ok(()), "there is nothing to hold");
}

#[test]
fn the_same_facts_at_the_same_times_give_the_same_effects() {
    let run = || {
        let mut world = World::new(&[3, 2, 4]);
        let mut seen = Vec::new();
        for second in 0..60 {
            if second == 5 {
                world.set(2, Liveness::Down);
            }
            let effects = world.at(second);
            for effect in &effects {
                if let Effect::Propose { command: Command::Place { replicas, .. }, .. } = effect {
                    world.apply(replicas);
                }
            }
            seen.push(effects);
        }
        seen
    };
    assert_eq!(run(), run());
}

#[test]
fn skipping_idle_steps_delays_no_decision() {
    let run = |skips: bool| {
        let mut world = World::settled(&[2, 4, 4]);
        let mut facts = world.facts.clone();
        let (mut decided, mut steps) = (Vec::new(), 0);
        for second in 1..100 {
            let now = world.start + Duration::from_secs(second);
            if second == 50 {
                facts.members.get_mut(&NodeId(2)).unwrap().liveness = Liveness::Down;
            }
            if skips && world.leader.stays_idle(&facts, now) {
                continue;
            }
            steps += 1;
            let mut decisions = world.leader.decide(&facts, now);
            decisions.effects.retain(|effect| !matches!(effect, Effect::ReconcileVoters(_)));
            if let Some(Update::Considered { offers, .. }) = decisions.update.clone() {
                record_mut(&mut facts.state).deployment.considered = offers;
            }
            if decisions != Decisions::default() {
                decided.push((second, decisions));
            }
        }
        (decided, steps)
    };
    let (decided, steps) = run(true);
    assert_eq!(decided, run(false).0);
    assert!(decided.iter().any(|(second, _)| *second > 50));
    assert!(steps < 60, "{steps}");
}
