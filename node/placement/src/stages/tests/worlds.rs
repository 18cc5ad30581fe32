//! The invariants of layouts over seeded random meshes, including while nodes join and leave.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const WORLDS: u64 = 120;

pub(super) fn random_node(shape: Shape, random: &mut StdRng) -> Node {
    let devices = if random.random_bool(0.15) { 2 } else { 1 };
    let memory = |random: &mut StdRng| holding(shape, 1.2 * random.random::<f64>().powi(2)).devices[0];
    let accepts = ["auto", "auto", "auto", "auto", "q4", "q8..", "..q8", "exact"][random.random_range(0..8)];
    Node {
        devices: (0..devices).map(|_| memory(random)).collect(),
        disk_bytes: random.random_bool(0.25).then(|| memory(random) * 2),
        space_bytes: None,
        accepts: accepts.parse().unwrap(),
        speed: [0.2, 1.0, 1.0, 1.3, 5.0][random.random_range(0..5)],
        ping_us: [50, 500, 500, 4_000, 60_000][random.random_range(0..5)],
        grows_kv: random.random_bool(0.85),
        vram_bytes: None,
    }
}

fn random_mesh(seed: u64) -> (Mesh, Shape, StdRng) {
    let mut random = StdRng::seed_from_u64(seed);
    let shape = [SMALL, Shape { is_tied: true, ..SMALL }, DENSE][random.random_range(0..3)];
    let shape = Shape { context: 131_072, ..shape };
    let nodes: Vec<_> = (0..random.random_range(2..7)).map(|_| random_node(shape, &mut random)).collect();
    let mut mesh = Mesh::new(shape, nodes);
    mesh.record().precision.preference = if random.random_bool(0.2) { Preference::Speed } else { Preference::Exact };
    let split = if random.random_bool(0.4) { Split::Layers } else { Split::Auto };
    (mesh.with(split, random.random_range(1..4)), shape, random)
}

/// Checks the budgets, and that neither time nor a new leader changes the stages. Returns whether there are stages.
fn is_sound_and_stable(mesh: &mut Mesh, seed: u64, refined: &mut u64) -> bool {
    // The search also starts from the deployed layout, so it occasionally improves on its own result.
    let first = mesh.stages();
    mesh.after(3600);
    *refined += u64::from(mesh.stages() != first);
    if mesh.stages().is_empty() || mesh.report.problem.is_some() {
        return false;
    }
    mesh.check();
    let before = mesh.layout();
    mesh.leader = Leader::default();
    let changes = [mesh.settle(), mesh.after(20), mesh.after(3600)].concat();
    assert!(
        changes.is_empty(),
        "seed {seed}: {changes:?}\n{:?}\n{:?}\n{:?}",
        before.stages,
        mesh.layout().stages,
        mesh.nodes
    );
    let planned = mesh.plan(None).0.replicas;
    assert!(planned == before.replicas, "seed {seed}: `plan` shows what is deployed");
    true
}

#[test]
fn layouts_fit_cover_the_model_and_are_stable() {
    let (mut staged, mut refined) = (0, 0);
    let seeds = crate::tests::seeds(WORLDS);
    for seed in seeds.clone() {
        let (mut mesh, shape, mut random) = random_mesh(seed);
        assert_eq!(random_mesh(seed).0.layout(), mesh.layout(), "seed {seed}");
        staged += u64::from(is_sound_and_stable(&mut mesh, seed, &mut refined));
        mesh.start(9, random_node(shape, &mut random));
        mesh.settle();
        is_sound_and_stable(&mut mesh, seed, &mut refined);
        mesh.state().members.get_mut(&NodeId(2)).unwrap().leaving = true;
        let can_spare = mesh.facts.can_spare(NodeId(2)).is_ok();
        mesh.settle();
        if is_sound_and_stable(&mut mesh, seed, &mut refined) || can_spare {
            assert!(can_spare && mesh.layout().nodes().all(|node| node.0 != 2), "seed {seed}: {:?}", mesh.report);
        }
    }
    assert!(staged >= (seeds.end - seeds.start) / 2, "{staged}");
    assert!(refined <= staged / 10, "{refined} of {staged}");
}
