//! The invariants of residency and shares over seeded random meshes.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::experts::loss::ExpectedLoss;
use crate::models::division::within;
use crate::usage::popularity::Popularity;

const WORLDS: u64 = 60;
/// Regression seeds: cases in which `--split layers` could page needlessly, or demand changes which packings are found.
const HARD: [u64; 4] = [2001, 2115, 2585, 3537];
const SHAPES: [Shape; 5] =
    [SMALL, DENSE, TINY, Shape { is_tied: true, vocabulary: 32_000, ..DENSE }, Shape { layers: 2, ..SMALL }];

fn random_node(random: &mut StdRng) -> NodeBudget {
    let mut node = holding(0.05 + 1.2 * random.random::<f64>().powi(3), SMALL, Precision::Exact);
    let accepts = ["auto", "auto", "auto", "auto", "auto", "q4", "q8..", "exact"][random.random_range(0..8)];
    (node.experts, node.devices) = (accepts.parse().unwrap(), if random.random_bool(0.15) { 2 } else { 1 });
    node.disk_bytes = random.random_bool(0.2).then(|| node.memory_bytes * random.random_range(1..8));
    if random.random_bool(0.15) {
        (node.vram_bytes, node.offload_bytes) =
            (Some(node.memory_bytes / 2), Some(node.memory_bytes - node.memory_bytes / 2));
    }
    node
}

fn random_mesh(seed: u64) -> (Mesh, StdRng) {
    let mut random = StdRng::seed_from_u64(seed);
    let nodes: Vec<_> = (0..random.random_range(1..5)).map(|_| random_node(&mut random)).collect();
    let mut mesh = Mesh::new(nodes);
    mesh.state().settings.split = [Split::Auto, Split::Auto, Split::Layers, Split::Experts][random.random_range(0..4)];
    for index in 1..=random.random_range(2..5) {
        mesh.register(SHAPES[random.random_range(0..SHAPES.len())]);
        for node in
            mesh.facts.nodes.values_mut().filter(|node| node.budget.is_some_and(|budget| budget.vram_bytes.is_some()))
        {
            node.demand.entry(ModelId([index; 32])).or_default().scratch_bytes = 3 << 20;
        }
    }
    mesh.settle();
    (mesh, random)
}

/// Applies a random user action or machine event.
fn disturb(mesh: &mut Mesh, random: &mut StdRng) {
    let model = ModelId([random.random_range(1..=mesh.models.len() as u8); 32]);
    let node = random.random_range(1..=mesh.facts.nodes.len() as u64);
    match random.random_range(0..10) {
        0 => mesh.update(&Update::Pin { model, pinned: random.random() }),
        1 => mesh.wish(model, Wish::Unload),
        2 => mesh.start(node, random_node(random)),
        3 if node > 1 => mesh.node(node).liveness = Liveness::Down,
        4 => mesh.planner = ModelPlanner::default(),
        _ => {
            let verdict = mesh.facts.can_load(model);
            mesh.request(1, model);
            mesh.after(2.0);
            assert_eq!(mesh.demand(1, model).waiting == 0, verdict.is_ok(), "{verdict:?}");
            if let Err(Unloadable::Short(short)) = verdict {
                assert!(short.needed_bytes > short.available_bytes, "{short}");
            }
            mesh.demand(1, model).waiting = 0;
        }
    }
    mesh.settle();
    mesh.after(31.0);
}

/// Applies several random events to one mesh, and checks it after each. Returns how often a model was placed alongside
/// others, and how often such a model also spanned several nodes.
fn check_world(seed: u64) -> (u64, u64) {
    let (mut shared, mut spanning) = (0, 0);
    let (mut mesh, mut random) = random_mesh(seed);
    for _ in 0..8 {
        let before = mesh.residency();
        disturb(&mut mesh, &mut random);
        let (rooms, residency) = (mesh.facts.rooms(), mesh.residency());
        for (&model, resident) in residency.iter().filter(|(id, now)| before.get(id) != Some(now)) {
            let tenant = mesh.facts.tenant(model, &rooms, None, &BTreeSet::new()).unwrap();
            let shares = tenant.shares.clone().unwrap();
            let (level, is_served) = (tenant.quality(&shares, &rooms).level, tenant.is_served(&shares, &rooms));
            // A model stays loaded without enough memory only if nothing else could be evicted.
            assert!(is_served || residency.len() == 1 || residency.keys().all(|id| mesh.facts.is_pinned(*id)));
            if level.is_some() {
                let loss = ExpectedLoss::new(Popularity::new(Vec::new()), Vec::new());
                let mut input = tenant.needs.stage_input(&within(&shares, &rooms), &loss);
                let may_page = input.devices.iter().any(|device| device.pages);
                input.devices.iter_mut().for_each(|device| device.pages = false);
                assert!(input.is_servable(), "its shares do not hold it in memory");
                // Its planner may still prefer a disk to a link.
                let prefers_disk = may_page && input.split != Split::Experts && shares.len() > 1;
                assert!(!mesh.place(model).1 || prefers_disk, "it pages");
            }
            shared += u64::from(resident.shares.is_some());
            spanning += u64::from(resident.shares.is_some() && shares.len() > 1);
        }
    }
    mesh.after(3600.0);
    mesh.after(3600.0);
    mesh.planner = ModelPlanner::default();
    assert_eq!([mesh.settle(), mesh.after(3600.0)].concat(), [""; 0], "an idle mesh is at rest");
    (shared, spanning)
}

#[test]
fn shares_suffice_for_each_model_and_are_stable() {
    let check = |seed| std::panic::catch_unwind(|| check_world(seed)).map_err(|_| eprintln!("that was seed {seed}"));
    let worlds: Vec<_> = crate::tests::seeds(WORLDS).chain(HARD).map(check).collect();
    assert!(worlds.iter().all(Result::is_ok));
    let (shared, spanning): (Vec<u64>, Vec<u64>) = worlds.into_iter().flatten().unzip();
    let [shared, spanning] = [shared, spanning].map(|counts| counts.iter().sum::<u64>());
    assert!(shared >= WORLDS && spanning >= WORLDS / 2, "{shared} shared, {spanning} spanning");
}

/// Every model has constant demand, and not all of them fit at once.
#[test]
fn every_busy_model_gets_its_turns_and_no_turn_is_short() {
    for seed in crate::tests::seeds(WORLDS / 3) {
        let (mut mesh, _) = random_mesh(seed);
        let models: Vec<_> =
            mesh.models.keys().copied().filter(|id| mesh.facts.can_hold(*id, Bounds::AUTO).is_ok()).collect();
        let mut served: BTreeMap<ModelId, u32> = models.iter().map(|id| (*id, 0)).collect();
        mesh.log.clear();
        for _ in 0..100 {
            for &model in &models {
                let is_open = mesh.residency().get(&model).is_some_and(|resident| resident.drain.is_none());
                let demand = mesh.demand(1, model);
                (demand.running, demand.waiting) = (is_open.into(), (!is_open).into());
                *served.entry(model).or_default() += u32::from(is_open);
            }
            mesh.now += Duration::from_millis(200);
            mesh.node(1).demand.values_mut().for_each(|demand| *demand = demand.aged(Duration::from_millis(200)));
            mesh.step();
            mesh.work();
        }
        let loads = mesh.log.iter().filter(|reason| reason.contains("loading")).count() as u32;
        assert!(served.values().all(|ticks| *ticks >= 10), "seed {seed}: {served:?} {:?}", mesh.log);
        assert!(served.values().sum::<u32>() + 5 >= 5 * loads, "seed {seed}: {loads} loads for {served:?}");
    }
}
