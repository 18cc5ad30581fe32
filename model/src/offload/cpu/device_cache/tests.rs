//! Tests of [`DeviceCache`] against a mock driver.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use proptest::prelude::*;
use rand::{SeedableRng, seq::index};
use rand_chacha::ChaCha8Rng;

use super::*;

fn id(index: u16) -> ExpertId {
    ExpertId { layer: index / 16, index: index % 16 }
}

/// A mock driver that tracks device state independently of the cache.
struct World {
    cache: DeviceCache,
    sizes: BTreeMap<ExpertId, u64>,
    promoted: BTreeSet<ExpertId>,
}

impl World {
    fn new(capacity: u64, experts: impl IntoIterator<Item = (u16, u64)>) -> Self {
        let mut world = Self { cache: DeviceCache::new(capacity), sizes: BTreeMap::new(), promoted: BTreeSet::new() };
        for (index, bytes) in experts {
            world.add(index, bytes);
        }
        world
    }

    fn add(&mut self, index: u16, bytes: u64) {
        self.promoted.remove(&id(index));
        self.cache.add(id(index), bytes);
        self.sizes.insert(id(index), bytes);
        if self.cache.promote_if_free(id(index)) {
            self.promoted.insert(id(index));
        }
        self.check();
    }

    fn carry_out(&mut self, moves: Vec<Move>) -> usize {
        let swaps = moves.len();
        for step in moves {
            match step {
                Move::Demote(id) => assert!(self.promoted.remove(&id), "demoted {id}, which is not on the device"),
                Move::Promote(id) => assert!(self.promoted.insert(id), "promoted {id}, which is already on the device"),
            }
            let (Move::Demote(id) | Move::Promote(id)) = step;
            self.cache.moved(id);
            self.check_bytes();
        }
        self.check();
        swaps
    }

    fn check_bytes(&self) {
        let bytes: u64 = self.promoted.iter().map(|id| self.sizes[id]).sum();
        assert!(bytes <= self.cache.capacity(), "{bytes} of {}", self.cache.capacity());
    }

    fn check(&self) {
        self.check_bytes();
        assert_eq!(self.cache.cache.used(), self.promoted.iter().map(|id| self.sizes[id]).sum::<u64>());
        assert!(self.sizes.keys().all(|id| self.cache.is_promoted(*id) == self.promoted.contains(id)));
    }

    /// Runs a layer of a batch of `of` rows, in which each expert is needed by `rows` rows.
    fn need(&mut self, indices: &[u16], rows: usize, of: usize) -> usize {
        let needs: Vec<Need> =
            indices.iter().map(|index| Need { id: id(*index), share: rows as f64 / of as f64 }).collect();
        let before: BTreeSet<ExpertId> =
            needs.iter().map(|need| need.id).filter(|id| self.promoted.contains(id)).collect();
        let moves = self.cache.need(&needs);
        let swaps = self.carry_out(moves);
        assert!(before.is_subset(&self.promoted), "a needed expert was demoted");
        swaps
    }

    fn is_promoted(&self, index: u16) -> bool {
        self.promoted.contains(&id(index))
    }
}

#[test]
fn an_expert_that_is_used_much_more_displaces_the_coldest() {
    let mut world = World::new(30, (0..6).map(|index| (index, 10)));
    assert!((0..3).all(|index| world.is_promoted(index)), "the first three experts fit");
    for _ in 0..4 {
        world.cache.tick();
        world.need(&[0, 1, 5], 1, 1);
    }
    assert!([0, 1, 5].iter().all(|index| world.is_promoted(*index)), "5 replaces 2, which was never used");
    for _ in 0..5 {
        world.cache.tick();
        assert_eq!(world.need(&[2, 3], 1, 1), 0, "a slightly higher score causes no swap");
    }
    for _ in 0..20 {
        world.cache.tick();
        world.need(&[3], 1, 1);
    }
    assert!(world.is_promoted(3) && !world.is_promoted(2));
}

#[test]
fn swaps_stop_only_while_routes_are_even() {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut world = World::new(64, (0..256).map(|index| (index, 1)));
    // Each token needs a number of experts from each range.
    let mut decode = |world: &mut World, tokens: usize, draws: &[(Range<u16>, usize)]| {
        let mut moves = 0;
        for _ in 0..tokens {
            let mut needed = Vec::new();
            for (among, count) in draws {
                let chosen = index::sample(&mut random, among.len(), *count);
                needed.extend(chosen.iter().map(|offset| among.start + offset as u16));
            }
            world.cache.tick();
            moves += world.need(&needed, 1, 1);
        }
        moves
    };
    assert!(decode(&mut world, 1200, &[(0..256, 8)]) > 0);
    assert_eq!(decode(&mut world, 50, &[(0..256, 8)]), 0);

    let hot = (0..256).find(|index| !world.is_promoted(*index)).unwrap();
    decode(&mut world, 15, &[(hot..hot + 1, 1)]);
    assert!(world.is_promoted(hot), "one expert stands out, although the mean skew has hardly changed");

    // A quarter of the experts gets three eighths of the uses, which is a skew of only 1.08.
    decode(&mut world, 1200, &[(0..192, 5), (192..256, 3)]);
    let popular = (192..256).filter(|index| world.is_promoted(*index)).count();
    assert!(popular >= 32, "{popular}");
}

fn needs(indices: &[u16]) -> Vec<Need> {
    indices.iter().map(|index| Need { id: id(*index), share: 1.0 }).collect()
}

#[test]
fn swaps_are_limited_per_layer_and_by_the_bytes_in_flight() {
    let mut world = World::new(60, (0..12).map(|index| (index, 10)));
    assert_eq!(world.need(&[6, 7, 8, 9], 1, 1), 2 * SWAPS_MAX, "each swap is one demotion and one promotion");
    let large = ARRIVING_BYTES_MAX + 1;
    let mut world = World::new(2 * large, (0..4).map(|index| (index, large)));
    let moves = world.cache.need(&needs(&[2, 3]));
    assert!(world.cache.need(&needs(&[3])).is_empty());
    assert_eq!(world.carry_out(moves), 2);
    assert_eq!(world.need(&[3], 1, 1), 2);
}

#[test]
fn a_moving_expert_does_not_move_again_and_its_move_can_be_undone() {
    let mut world = World::new(10, (0..3).map(|index| (index, 10)));
    let moves = world.cache.need(&needs(&[1]));
    assert_eq!(moves, [Move::Demote(id(0)), Move::Promote(id(1))]);
    for _ in 0..10 {
        assert!(world.cache.need(&needs(&[0, 2])).is_empty());
    }
    moves.into_iter().rev().for_each(|step| world.cache.undo(step));
    world.check();
}

#[test]
fn after_a_refusal_an_expert_replaces_one_of_its_size() {
    let mut world = World::new(40, [(0, 12), (1, 10)]);
    world.cache.add(id(2), 10);
    assert_eq!(world.cache.need(&needs(&[2])), [Move::Promote(id(2))]);
    world.cache.refuse(id(2));
    world.check();
    assert_eq!(world.cache.need(&needs(&[2])), [Move::Demote(id(1)), Move::Promote(id(2))]);
}

#[test]
fn a_predicted_expert_counts_as_used_once_more() {
    let mut world = World::new(20, (0..4).map(|index| (index, 10)));
    let prefetch = |world: &mut World, ids: &[u16]| {
        let ids: Vec<_> = ids.iter().map(|index| id(*index)).collect();
        let moves = world.cache.prefetch(&ids);
        world.carry_out(moves)
    };
    for _ in 0..10 {
        world.cache.tick();
        world.need(&[0], 1, 1);
    }
    assert_eq!(prefetch(&mut world, &[2, 0]), 2);
    assert!(world.is_promoted(0) && world.is_promoted(2), "2 replaces 1, which was never used");
    for _ in 0..10 {
        world.cache.tick();
        world.need(&[2], 1, 1);
    }
    assert_eq!(prefetch(&mut world, &[3, 1]), 0, "neither scores high enough to replace a resident expert");
}

#[test]
fn an_expert_that_does_not_fit_stays_on_the_cpu() {
    let mut world = World::new(15, [(0, 10), (1, 20), (2, 5)]);
    for _ in 0..50 {
        world.cache.tick();
        world.need(&[1], 1, 1);
    }
    assert!(!world.is_promoted(1) && world.is_promoted(0) && world.is_promoted(2));
    let mut none = World::new(0, [(0, 10)]);
    none.cache.tick();
    assert_eq!(none.need(&[0], 5, 5), 0);
}

#[derive(Clone, Debug)]
enum Step {
    Tick,
    Need(Vec<u16>, usize),
    Predict(Vec<u16>),
    Add(u16, u64),
    Drop(u16),
}

fn step() -> impl Strategy<Value = Step> {
    let ids = || proptest::collection::btree_set(0u16..24, 0..8).prop_map(|ids| ids.into_iter().collect::<Vec<_>>());
    prop_oneof![
        2 => Just(Step::Tick),
        6 => (ids(), 1usize..200).prop_map(|(ids, rows)| Step::Need(ids, rows)),
        2 => ids().prop_map(Step::Predict),
        1 => (0u16..24, 1u64..30).prop_map(|(id, bytes)| Step::Add(id, bytes)),
        1 => (0u16..24).prop_map(Step::Drop),
    ]
}

proptest! {
    /// No sequence of operations exceeds the capacity or demotes a needed expert ([`World`] checks both). An expert
    /// that every later batch uses ends up on the device, if it fits.
    #[test]
    fn random_operations_keep_the_invariants(
        capacity in 0u64..120,
        sizes in proptest::collection::vec(1u64..30, 24),
        steps in proptest::collection::vec(step(), 0..60),
        hot in 0u16..24,
    ) {
        let mut world = World::new(capacity, (0..).zip(sizes));
        for step in steps {
            match step {
                Step::Tick => world.cache.tick(),
                Step::Need(ids, rows) => _ = world.need(&ids, rows, 256),
                Step::Predict(ids) => {
                    let ids: Vec<_> = ids.into_iter().map(id).collect();
                    let moves = world.cache.prefetch(&ids);
                    world.carry_out(moves);
                }
                Step::Add(index, bytes) => world.add(index, bytes),
                Step::Drop(index) => {
                    world.cache.remove(id(index));
                    world.promoted.remove(&id(index));
                    world.sizes.remove(&id(index));
                    world.check();
                    let moves = world.cache.fill(|_| true).into_iter().map(Move::Promote).collect();
                    world.carry_out(moves);
                    let free = world.cache.capacity() - world.cache.cache.used();
                    let on_cpu = world.sizes.iter().filter(|(id, _)| !world.promoted.contains(id));
                    prop_assert!(
                        on_cpu.into_iter().all(|(_, bytes)| *bytes > free),
                        "an expert on the CPU would fit in the free space"
                    );
                }
            }
        }
        for _ in 0..400 {
            world.cache.tick();
            world.need(&[hot], 1, 1);
        }
        let fits = world.sizes.get(&id(hot)).is_some_and(|bytes| *bytes <= capacity);
        prop_assert_eq!(world.is_promoted(hot), fits);
    }
}
