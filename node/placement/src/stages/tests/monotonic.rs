//! Adding a node or memory never makes a mesh worse. `COEL_MESHES` sets the number of random meshes.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::worlds::random_node;
use super::*;
use crate::stages::capacity::{Mix, Planner};

/// The quality and speed of a deployed layout, read from the log and the offers instead of the planner's estimate.
#[derive(Debug)]
pub(super) struct Service {
    pub loss: f64,
    /// The expert planner's rounding error: the loss of one expert on each device.
    pub rounding: f64,
    pub context: usize,
    pages: bool,
    pub tokens_s: BTreeMap<NodeId, f64>,
    /// The complete copies that no best route uses.
    lesser_copies: Vec<NodeId>,
}

impl Service {
    pub fn gains_quality(&self, old: &Self) -> bool {
        self.loss < old.loss - 1e-9 || self.context > old.context
    }
}

pub(super) fn service(mesh: &Mesh) -> Option<Service> {
    let facts = &mesh.facts;
    let (model, loss) = (facts.model.as_ref().filter(|_| mesh.report.problem.is_none())?, facts.expected_loss());
    let resources = facts.resources(model, &facts.down(), Bounds::AUTO)?;
    let input = facts.stage_input(model, &resources, &loss, &facts.reports);
    let (planner, mut layout) = (Planner::new(&input), mesh.layout());
    let loss_of = |layout: &Layout, node: Option<NodeId>| {
        let (mut mix, counts) = (Mix::default(), |host: NodeId| node.is_none_or(|node| node == host));
        for hosts in layout.replicas.values() {
            mix.count[*hosts.iter().find(|(host, _)| counts(**host)).unwrap().1 as usize] += 1.0;
        }
        let trunk = |layer: usize| {
            let mut stages = layout.stages.iter().filter(|(slot, _)| counts(slot.node));
            let (_, stage) = stages.find(|(_, stage)| stage.layers.contains(&(layer as u16))).unwrap();
            planner.trunk_loss(&(layer..layer + 1), stage.trunk)
        };
        planner.expert_loss(&mix) + planner.all().map(trunk).sum::<f64>()
    };
    // Treat each complete copy as a route of one stage.
    let whole = |offer: &Offer| coel_store::Stage::new(0..planner.all().end as u16, offer.trunk.unwrap());
    layout.stages.extend(mesh.copies().map(|(node, offer)| (Slot::new(node, 0), whole(offer))));
    let copies: BTreeMap<_, _> = mesh.copies().map(|(node, _)| (node, loss_of(&layout, Some(node)))).collect();
    let staged = || (!layout.stages.is_empty()).then(|| loss_of(&layout, None));
    let merit = StageInput { is_held: true, ..input.clone() }.merit()?;
    let Some(loss) = copies.values().copied().reduce(f64::min).or_else(staged) else {
        // A split by experts has no route to read, so its estimate has to do.
        let Merit { loss, context, pages, tokens_s, .. } = merit;
        return pages.then_some(Service { loss, rounding: 1e-9, context, pages, tokens_s, lesser_copies: Vec::new() });
    };
    // Requests go to the copies on the highest grade.
    let used = merit.first_hops;
    layout.stages.retain(|slot, _| copies.is_empty() || used.values().any(|node| *node == slot.node));
    let lowest = layout.replicas.values().flat_map(BTreeMap::values).min();
    let one = Mix { count: Precision::ALL.map(|it| f64::from(Some(&it) == lowest)), ..Mix::default() };
    Some(Service {
        loss,
        rounding: planner.expert_loss(&one) * layout.stages.len() as f64 + 1e-9,
        lesser_copies: copies.into_keys().filter(|node| used[node] != *node).collect(),
        context: mesh.context_tokens(),
        pages: merit.pages,
        tokens_s: input.forecast(&layout).into_iter().map(|(node, it)| (node, 1.0 / it.timing.token_s())).collect(),
    })
}

/// The monotonicity rule that `mesh` violates, if any. `old` is its service before it grew.
fn broken_rule(old: &Service, was_alone: bool, mesh: &Mesh) -> Option<String> {
    let Some(new) = service(mesh) else { return Some("it no longer serves".into()) };
    let speedups = || old.tokens_s.iter().map(|(node, before)| new.tokens_s[node] / before);
    let gains = new.gains_quality(old);
    let is_slower = speedups().any(|it| it < 0.95);
    let depends = was_alone && !old.pages && mesh.copies().next().is_none();
    let is_unsaid = || {
        let (plan, pipeline) = mesh.plan(None);
        // A node uses its own copy if the more precise one is much slower.
        let keeps_own = |node: &NodeId| {
            let is_local = plan.homes.iter().any(|home| home.node == *node && home.waits_for.is_none());
            is_local && new.lesser_copies.contains(node)
        };
        pipeline.tradeoff.is_none()
            && old.tokens_s.keys().zip(speedups()).any(|(node, it)| it < 0.95 && !keeps_own(node))
    };
    let rule = match () {
        () if new.loss > old.loss + new.rounding => "lower precision",
        () if new.context < old.context => "shorter context",
        () if is_slower && !gains => "slower for nothing",
        () if is_slower && is_unsaid() => "slower without saying so",
        () if depends && !gains && speedups().all(|it| it < 1.05) && mesh.nodes.len() > 1 => "split for prefill",
        () => return None,
    };
    Some(format!("{rule}: {old:?} became {new:?}"))
}

/// Draws a random node.
type Draw<'a> = &'a dyn Fn(&mut StdRng) -> Node;

/// Checks meshes with any settings, and homes on default settings.
fn check(grow: impl Fn(&mut Mesh, Draw<'_>, &mut StdRng)) {
    check_meshes(any_node, &grow);
    check_meshes(home_node, &grow);
}

fn check_meshes(draw: fn(Shape, &mut StdRng) -> Node, grow: &dyn Fn(&mut Mesh, Draw<'_>, &mut StdRng)) {
    let count = std::env::var("COEL_MESHES").map_or(60, |count| count.parse().expect("COEL_MESHES is a number"));
    let (mut checked, mut broken) = (0, Vec::new());
    for seed in crate::tests::seeds(2 * count) {
        let mut random = StdRng::seed_from_u64(seed);
        let shapes = [SMALL, Shape { is_tied: true, layers: 12, experts: [16, 4], ..SMALL }, DENSE];
        let shape = Shape { context: 131_072, ..shapes[random.random_range(0..3)] };
        let nodes: Vec<_> = (0..random.random_range(1..5)).map(|_| draw(shape, &mut random)).collect();
        let mut mesh = Mesh::new(shape, nodes).with(Split::Auto, random.random_range(1..4));
        if mesh.nodes.len() > 2 && seed % 3 == 0 {
            mesh.set(2, Liveness::Down);
            mesh.settle();
        }
        mesh.after(3600);
        let Some(old) = service(&mesh) else { continue };
        let (was_alone, stages) = (mesh.copies().next().is_some(), mesh.stages());
        grow(&mut mesh, &|random| draw(shape, random), &mut random);
        mesh.settle();
        mesh.after(3600);
        let describe = |rule| format!("seed {seed}: {rule}\n{stages:?} became {:?}\n{:?}", mesh.stages(), mesh.nodes);
        broken.extend(broken_rule(&old, was_alone, &mesh).map(describe));
        checked += 1;
        if checked == count {
            break;
        }
    }
    println!("{} of {checked} meshes became worse", broken.len());
    assert!(broken.is_empty() && checked == count, "{}", broken.join("\n"));
}

/// A random node. One in five is large.
fn any_node(shape: Shape, random: &mut StdRng) -> Node {
    let mut node = random_node(shape, random);
    node.devices[0] *= if random.random_bool(0.2) { 4 } else { 1 };
    node
}

/// A random node on default settings, which may have a GPU or a nearly full disk.
fn home_node(shape: Shape, random: &mut StdRng) -> Node {
    let Node { devices, speed, ping_us, .. } = random_node(shape, random);
    let memory_bytes = devices[0];
    let offload_bytes_min = shape.model().sizes.offload_fixed_bytes(Precision::Exact) * 2;
    let has_gpu = random.random_bool(0.3) && shape.experts[0] > 0 && memory_bytes / 2 > offload_bytes_min;
    Node {
        disk_bytes: Some(AUTO_DISK_BYTES),
        space_bytes: random.random_bool(0.2).then(|| random.random_range(0..memory_bytes)),
        grows_kv: true,
        vram_bytes: has_gpu.then_some(memory_bytes / 2),
        speed,
        ping_us,
        ..node(memory_bytes)
    }
}

#[test]
fn adding_a_node_never_makes_a_mesh_worse() {
    check(|mesh, draw, random| {
        // An absent member returns, or else a new one joins.
        match mesh.plan_facts().down().first() {
            Some(absent) => mesh.set(absent.0, Liveness::Up),
            None => mesh.start(9, draw(random)),
        }
    });
}

#[test]
fn more_memory_never_makes_a_mesh_worse() {
    check(|mesh, _, random| {
        let id = random.random_range(1..=mesh.nodes.len() as u64);
        let mut node = mesh.nodes[&NodeId(id)].clone();
        let times = 1.0 + 2.0 * random.random::<f64>().powi(3);
        node.devices.iter_mut().for_each(|bytes| *bytes = (*bytes as f64 * times) as u64);
        mesh.start(id, node);
    });
}

#[test]
fn a_desktop_keeps_the_whole_model_when_a_laptop_joins() {
    for replicas in [1, 2] {
        for (memory_bytes, speed) in [(200 * MIB, 1.0), (600 * MIB, 1.4), (2 * GB, 0.6), (8 * GB, 1.2)] {
            let mut mesh = Mesh::new(GRANITE, [Node { grows_kv: true, ..node(32 * GB) }]).with(Split::Auto, replicas);
            mesh.start(2, Node { speed, grows_kv: true, ..node(memory_bytes) });
            assert!([mesh.settle(), mesh.after(3600)].concat().iter().all(|entry| *entry == "place"));
            assert!(mesh.layout().replicas.values().all(|hosts| hosts.get(&NodeId(1)) == Some(&Precision::Exact)));
            assert_eq!(mesh.copies().count(), if memory_bytes >= GB { usize::from(replicas) } else { 1 });
        }
    }
}

#[test]
fn a_weak_laptop_is_predicted_at_the_speed_of_the_desktop() {
    let homes = Mesh::settled(GRANITE, [node(32 * GB), Node { speed: 0.1, ..node(8 * GB) }]).plan(None).0.homes;
    let [desktop, laptop] = [0, 1].map(|home| homes[home].planned.tokens_s.unwrap());
    assert!((0.98..1.0).contains(&(laptop / desktop)), "{laptop} {desktop}");
}

#[test]
fn a_plan_reports_the_node_that_slows_decode_and_the_quality_gained() {
    let mesh = Mesh::settled(SMALL, vec![holding(SMALL, 0.6); 2]);
    let said = mesh.plan(None).1.tradeoff.unwrap();
    assert!(
        said.starts_with("This plan has higher precision. In return, requests to node-1")
            && said.ends_with("without node-2."),
        "{said}"
    );
}

#[test]
fn a_distant_laptop_gets_no_stage_in_either_join_order() {
    let (desktop, laptop) = (holding(GRANITE, 0.4), Node { speed: 0.2, ping_us: 200_000, ..holding(GRANITE, 0.08) });
    let mut later = Mesh::settled(GRANITE, [desktop.clone()]);
    later.start(2, laptop.clone());
    later.report_of(1).written = 100_000;
    later.settle();
    let mut first = Mesh::new(GRANITE, [desktop, laptop]);
    first.report_of(1).written = 100_000;
    first.settle();
    assert_eq!([first.stages(), later.stages()], [[], []]);
}
