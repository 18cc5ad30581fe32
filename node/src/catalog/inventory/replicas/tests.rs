use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::super::copies::tests::MODEL;
use super::super::parts::slice_name;
use super::super::parts::tests::{id, manifest};
use super::super::ranges::tests::three_rungs;
use super::*;

/// Ample space: the model takes 99 bytes at exact precision, 57 at Q8 and 33 at Q4.
const AMPLE: u64 = 1000;

fn holdings(has: impl Fn(&ModelPart<'_>, Slice) -> bool) -> Holdings {
    let (manifest, mut ids) = (manifest(), BTreeSet::new());
    for part in ModelPart::all(&manifest) {
        ids.extend(part.blobs.iter().filter(|(slice, _)| has(&part, *slice)).map(|(_, blob)| blob.id));
    }
    Holdings::of(MODEL, &manifest, |id| ids.contains(id)).unwrap()
}

/// A live disk with the blobs whose names, such as `0.1 base`, contain one of `words`.
fn disk(room_bytes: u64, words: &[&str]) -> MemberDisk {
    let holds =
        holdings(|part, it| words.iter().any(|word| format!("{} {}", part.name, slice_name(it)).contains(word)));
    let models = [(MODEL, Contents::Listed { holds, lost: None })].into();
    MemberDisk { is_up: true, room_bytes, memory_bytes: AMPLE, is_store_only: false, models }
}

fn whole() -> MemberDisk {
    disk(AMPLE, &["exact"])
}

fn off(disk: MemberDisk) -> MemberDisk {
    MemberDisk { is_up: false, ..disk }
}

fn with_memory(memory_bytes: u64, disk: MemberDisk) -> MemberDisk {
    MemberDisk { memory_bytes, ..disk }
}

fn mesh(disks: impl IntoIterator<Item = MemberDisk>) -> DiskFacts {
    let models = vec![Stored { id: MODEL, manifest: Arc::new(manifest()), bounds: Bounds::AUTO }];
    DiskFacts { replicas: 2, models, disks: (0..).map(NodeId).zip(disks).collect() }
}

fn seen_by(facts: &DiskFacts, node: u64) -> ModelPlan {
    plan(facts, NodeId(node)).models.remove(&MODEL).unwrap()
}

/// Lets the nodes fetch one blob each in turn, replanning every time. Returns the bytes that each has fetched.
fn settle(facts: &mut DiskFacts) -> Vec<u64> {
    let (manifest, mut fetched) = (manifest(), vec![0; facts.disks.len()]);
    let parts = ModelPart::all(&manifest);
    loop {
        let before = fetched.clone();
        for (node, total) in (0..).zip(&mut fetched) {
            let Some(&(index, slice)) = seen_by(facts, node).fetch.first() else { continue };
            let bytes = parts[index].blobs.iter().find(|(it, _)| *it == slice).unwrap().1.bytes;
            let disk = facts.disks.get_mut(&NodeId(node)).unwrap();
            let holds =
                holdings(|part, it| disk.models[&MODEL].has(part, it) || (*part == parts[index] && it == slice));
            disk.models.insert(MODEL, Contents::Listed { holds, lost: None });
            disk.room_bytes = disk.room_bytes.checked_sub(bytes).expect("the disk stays within its free space");
            *total += bytes;
        }
        if before == fetched {
            return fetched;
        }
    }
}

#[track_caller]
fn check<const N: usize>(disks: [MemberDisk; N], fetched: [u64; N]) -> ModelPlan {
    let mut facts = mesh(disks);
    assert_eq!(settle(&mut facts), fetched);
    seen_by(&facts, 0)
}

#[test]
fn second_replica_is_a_complete_copy_on_one_disk() {
    let (empty, large) = (|| disk(AMPLE, &[]), || with_memory(2 * AMPLE, disk(AMPLE, &[])));
    assert_eq!(check([whole(), empty(), empty()], [0, 99, 0]).single, []);
    check([whole(), empty(), large()], [0, 0, 99]);
    check([whole(), disk(AMPLE, &[".0 exact", "0.1 exact"]), large()], [0, 35, 0]);
    check([disk(AMPLE, &[".0 exact", "head"]), disk(AMPLE, &[".1 exact"])], [48, 51]);
    for (replicas, fetched) in [(1, [0, 0, 0]), (3, [0, 99, 99]), (16, [0, 99, 99])] {
        assert_eq!(settle(&mut DiskFacts { replicas, ..mesh([whole(), empty(), empty()]) }), fetched);
    }
}

#[test]
fn offline_disk_counts_as_a_copy_but_transfers_nothing() {
    assert_eq!(check([whole(), off(whole()), disk(AMPLE, &[])], [0; 3]).single, []);
    check([whole(), off(disk(AMPLE, &[])), disk(AMPLE, &[])], [0, 0, 99]);
    let waiting = check([disk(AMPLE, &[]), off(whole())], [0; 2]);
    assert_eq!((waiting.single.len(), waiting.sole_holders), (7, BTreeSet::from([NodeId(1)])));
}

#[test]
fn small_disk_gets_a_lower_precision_or_nothing() {
    assert_eq!(check([whole(), disk(60, &[])], [0, 57]).survives_at, Some(Precision::Q8));
    assert_eq!(check([whole(), disk(40, &[])], [0, 33]).survives_at, Some(Precision::Q4));
    assert_eq!(check([whole(), disk(30, &[])], [0, 0]).survives_at, None);
    assert_eq!(check([whole(), disk(20, &[]), disk(20, &[])], [0, 18, 15]).survives_at, Some(Precision::Q4));
    // Exact weights would leave no space for the slices that the node needs to fit its memory.
    check([whole(), with_memory(80, disk(110, &[]))], [0, 57]);
}

#[test]
fn scattered_copies_are_completed_only_for_a_node_that_can_serve_alone() {
    let half = |memory, words: &[&str]| with_memory(memory, disk(AMPLE, words));
    check([whole(), half(80, &[".0 exact", "head"]), half(80, &[".1 exact"])], [0; 3]);
    check([whole(), half(80, &[".0 exact", "head"]), half(AMPLE, &[".1 exact"])], [0, 0, 51]);
}

#[test]
fn experts_are_copied_within_the_precision_bounds() {
    for (only, room, fetched) in [(Precision::Q4, AMPLE, 35 + 20), (Precision::Exact, 60, 0)] {
        let mut facts = mesh([whole(), disk(room, &[])]);
        facts.models[0].bounds = Bounds::only(only);
        assert_eq!(settle(&mut facts), [0, fetched]);
    }
}

#[test]
fn only_the_lowest_rung_of_a_ladder_is_copied_and_protected() {
    for bounds in [Bounds::AUTO, Bounds::only(Precision::Exact)] {
        let manifest = Arc::new(three_rungs().0);
        let all = MemberDisk { models: [(MODEL, Contents::Everything)].into(), ..whole() };
        let mut facts = mesh([all, disk(AMPLE, &["exact", "0.0 base"])]);
        facts.models = vec![Stored { id: MODEL, manifest, bounds }];
        let second = seen_by(&facts, 1);
        assert_eq!(second.fetch, [1, 2, 3, 5, 6, 7].map(|part| (part, Slice::Base)));
        assert_eq!((second.single.len(), second.survives_at), (6, None));
        let worth = plan(&facts, NodeId(0)).worth;
        let worths = ["0.0 low", "head", "0.0 highest"].map(|name| worth[&id(name)]);
        assert_eq!(worths, [Worth::Replica, Worth::Replica, Worth::Extra]);
    }
}

#[test]
fn deleted_checkpoint_does_not_count_as_a_copy() {
    let all = holdings(|_, slice| slice == Slice::Exact);
    let models = [(MODEL, Contents::Listed { holds: all.clone(), lost: Some(all) })].into();
    check([MemberDisk { models, ..whole() }, whole()], [99, 0]);
}

#[test]
fn models_do_not_overcommit_a_disk() {
    let (mut facts, second) = (mesh([whole(), disk(100, &[]), disk(100, &[])]), ModelId([1; 32]));
    facts.models.push(Stored { id: second, ..facts.models[0].clone() });
    facts.disks.get_mut(&NodeId(0)).unwrap().models.insert(second, Contents::Everything);
    let models = plan(&facts, NodeId(0)).models;
    assert_eq!([MODEL, second].map(|id| Vec::from_iter(&models[&id].receivers)), [[&NodeId(1)], [&NodeId(2)]]);
}

#[test]
fn copy_is_surplus_only_with_enough_live_replicas() {
    let worth = |others: Vec<MemberDisk>| {
        let worth = plan(&mesh([disk(0, &[""])].into_iter().chain(others)), NodeId(0)).worth;
        assert_eq!(worth[&id("0.0 base")], Worth::Extra);
        worth[&id("0.0 exact")]
    };
    assert_eq!(worth(vec![whole(), whole()]), Worth::Surplus);
    assert_eq!(worth(vec![whole()]), Worth::Replica);
    assert_eq!(worth(vec![whole(), off(whole())]), Worth::Replica);
    assert_eq!(worth(vec![whole(), disk(0, &["0.0 exact"])]), Worth::Replica, "a complete copy stays complete");
}

#[test]
fn random_meshes_converge_and_outages_trigger_no_copies() {
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut disks, is_ample) = (vec![whole()], seed % 2 == 0);
        for _ in 0..rng.random_range(1..5) {
            let words = ["layer", "base", "0.1", ".0 exact", "head", "1 refine"].into_iter();
            let words: Vec<_> = words.filter(|_| rng.random_bool(0.3)).collect();
            let room = if is_ample { AMPLE } else { rng.random_range(0..130) };
            disks.push(with_memory(rng.random_range(10..200), disk(room, &words)));
        }
        let mut facts = DiskFacts { replicas: rng.random_range(2..4), ..mesh(disks) };
        let receivers = settle(&mut facts).into_iter().filter(|bytes| *bytes > 0).count();
        if is_ample {
            let wanted = facts.replicas.min(facts.disks.len());
            let rows = Table::new(&facts, &facts.models[0]).rows;
            assert!(rows.iter().all(|row| row.copies(&row.held, Precision::Exact) >= wanted), "seed {seed}");
            assert!(receivers < facts.replicas, "seed {seed}");
        }
        facts.disks.values_mut().for_each(|disk| disk.is_up = rng.random());
        assert_eq!(settle(&mut facts).iter().sum::<u64>(), 0, "seed {seed}");
    }
}
