//! Plans for Granite's shape with several GGUF files as its precisions.

use coel_store::Precision::{Exact, Q4, Q8};
use coel_store::{BlobId, Holdings, Ladder, Loss, Nesting, Rung};

use super::*;
use crate::budget::SizeByPrecision;
use crate::experts::planner::exchange_bytes;
use crate::facts::sources::Sources;
use crate::stages::capacity::{Level, Planner};
use crate::{Allowance, Plan};

/// A GGUF file: its name, its bits per weight in tenths, and its weight error.
type File = (&'static str, u64, f32);
const THREE: [File; 3] = [("Q2_K", 29, 6e-2), ("Q4_K_M", 48, 4e-3), ("Q8_0", 85, 3e-5)];
const TWO: [File; 2] = [THREE[0], THREE[2]];

/// A mesh with a calibrated model and no nodes. An expert's importance is proportional to the square of its index.
fn mesh(files: &[File], is_in_cloud: bool) -> Mesh {
    let (plain, mut mesh) = (GRANITE.model(), Mesh::new(GRANITE, []));
    let rungs = files.iter().map(|&(name, bits, error)| {
        let mut rung = Rung::new(name, plain.manifest.slices().map(|part| part.exact.bytes * bits / 160).collect());
        (rung.error, rung.trunk_error, rung.is_registered) = (error, error, name == files[0].0);
        rung.location = is_in_cloud.then(|| format!("hf://org/name@0:{name}"));
        rung
    });
    let (ladder, mut lowest) = (Ladder::new(rungs.collect()).unwrap(), plain.manifest.source());
    lowest.slices_mut().for_each(|part| part.exact.bytes = part.exact.bytes * files[0].1 / 160);
    let manifest = Arc::new(ladder.combine(&lowest));
    // A real GGUF model derives its bytes per weight from its highest rung. This BF16 config implies 2 bytes instead,
    // which halves the trunk's share of the loss.
    let sizes = Arc::new(ModelSizes::of(&manifest, 1000, plain.sizes.spec()).with_rungs(ladder.rungs()));
    mesh.facts.model = Some(ModelFacts { id: MODEL, manifest, sizes });
    Arc::make_mut(&mut mesh.record().details).ladder = Some(Arc::new(ladder));
    let layer = (1..=32u8).map(|index| Loss { q4: index.into(), q8: 0.0 }).collect();
    Arc::make_mut(&mut mesh.record().registration).sensitivity = vec![layer; 24];
    mesh
}

impl Mesh {
    /// The memory that one file needs on one node.
    fn file_bytes(&self, rung: Precision) -> u64 {
        self.sizes().fixed_bytes(KV_TOKENS, rung) + self.sizes().experts_bytes(rung)
    }

    /// The expected loss of the layout relative to that of a single file.
    fn loss_over(&self, file: Precision) -> f64 {
        let (facts, sizes, Layout { stages, replicas, .. }) = (&self.facts, self.sizes(), self.layout());
        let trunk = stages.values().map(|stage| stage.trunk).min().or(facts.offer(NodeId(1)).unwrap().trunk).unwrap();
        let loss = facts.expected_loss();
        let uniform: f64 = sizes.experts().keys().map(|expert| loss.of(*expert, file)).sum();
        let planned = loss.of_plan(&Plan { replicas, ..Plan::default() });
        (loss.of_trunk(&sizes)[trunk as usize] + planned) / (loss.of_trunk(&sizes)[file as usize] + uniform)
    }

    /// Makes node 1 advertise the lowest rung and the blobs in `more`, and returns the facts.
    fn listing(&mut self, more: &[BlobId]) -> PlanFacts {
        let manifest = &self.facts.model.as_ref().unwrap().manifest;
        let holds = Holdings::of(MODEL, manifest, |id| *id == BlobEntry::default().id || more.contains(id));
        let offer = Arc::make_mut(self.facts.members.get_mut(&NodeId(1)).unwrap().offer.as_mut().unwrap());
        (offer.complete_models, offer.holds) = (Vec::new(), holds);
        self.facts.clone()
    }

    /// The blobs of the experts that are assigned one of `rungs`.
    fn assigned(&self, rungs: &[Precision]) -> Vec<BlobId> {
        let manifest = &self.facts.model.as_ref().unwrap().manifest;
        let each = self.layout().replicas.into_iter().filter_map(|(expert, hosts)| {
            let rung = hosts.into_values().find(|rung| rungs.contains(rung))?;
            Some(Nesting::Separate.blobs(&manifest.experts[&expert], rung)?.into_iter().next()?.1.id)
        });
        each.collect()
    }

    /// Lets time pass while the experts that are assigned the middle rung serve from the lowest.
    fn without_middle_rung(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        for _ in 0..10 {
            self.work();
            let replicas =
                self.record().placement.as_mut().unwrap().replicas.values_mut().flat_map(BTreeMap::values_mut);
            replicas.filter(|replica| replica.precision == Q8).for_each(|replica| replica.ready = Some(Q4));
            self.step();
        }
    }
}

#[test]
fn ladder_has_lower_loss_than_the_largest_single_file_that_fits() {
    let [low, middle, high] = Precision::ALL.map(|rung| mesh(&THREE, true).file_bytes(rung));
    for (bytes, file, most) in [(low.midpoint(middle), Q4, 0.3), (middle, Q8, 0.7), (middle.midpoint(high), Q8, 0.3)] {
        let mut mesh = mesh(&THREE, true);
        mesh.start(1, node(bytes));
        mesh.settle();
        assert!(mesh.loss_over(file) < most, "{} at {bytes} bytes", mesh.loss_over(file));
    }
}

#[test]
fn each_level_has_more_bytes_and_lower_loss() {
    for files in [&THREE[..], &TWO] {
        let mut mesh = mesh(files, true);
        mesh.start(1, node(10 * GB));
        let facts = mesh.facts.clone();
        let (model, loss) = (facts.model.as_ref().unwrap(), facts.expected_loss());
        let resources = facts.resources(model, &BTreeSet::new(), Bounds::AUTO).unwrap();
        let input = facts.stage_input(model, &resources, &loss, &BTreeMap::new());
        let planner = Planner::new(&input);
        let levels = Vec::from_iter(planner.levels());
        assert_eq!([levels[0], levels[levels.len() - 1]], [Level::LOWEST, Level::BEST]);
        let points = levels.iter().map(|&level| {
            let bytes = model.sizes.trunk_bytes(level.trunk) + planner.levels.expert_bytes(level.fill);
            (bytes, planner.loss(&planner.fit(0, planner.all(), level).unwrap()))
        });
        assert!(points.is_sorted_by(|a, b| a.0 <= b.0 && a.1 > b.1), "{levels:?}");
        assert!(files.len() == 2 || levels.iter().any(|level| level.trunk == Exact && level.fill < 1.0));
    }
}

#[test]
fn rungs_follow_the_machines_and_their_free_memory_in_every_split() {
    for (files, split) in [(&THREE[..], Split::Auto), (&THREE, Split::Experts), (&TWO, Split::Layers)] {
        let mut mesh = mesh(files, true);
        let each = mesh.file_bytes(Q4) / 10 * 9;
        mesh.state().settings.split = split;
        (1..=2).for_each(|id| mesh.start(id, node(each)));
        mesh.settle();
        let two = mesh.loss_over(Q4);
        assert!(two < 0.7 && mesh.layout().replicas.values().all(|hosts| hosts.len() == 1), "{split}: {two}");
        mesh.start(3, node(each));
        mesh.settle();
        let three = mesh.loss_over(Q4);
        assert!(three < two, "{split}: {three} after {two}");

        mesh.set(3, Liveness::Down);
        mesh.settle();
        mesh.after(60);
        let is_covered =
            mesh.layout().replicas.values().all(|hosts| hosts.len() == 1 && !hosts.contains_key(&NodeId(3)));
        assert!(is_covered && mesh.loss_over(Q4) > three && mesh.report.problem.is_none(), "{split}");

        let before = mesh.loss_over(Q4);
        mesh.facts.allowances.insert(NodeId(2), Allowance { memory_bytes: Some(each / 5 * 4), ..Allowance::default() });
        mesh.after(60);
        assert!(mesh.loss_over(Q4) > before, "{split}: it steps down and does not page");
    }
}

#[test]
fn rungs_are_never_derived_and_cloud_rungs_are_always_obtainable() {
    let (first, second) = (ExpertId::new(0, 0), ExpertId::new(0, 1));
    for is_in_cloud in [false, true] {
        let mut mesh = mesh(&THREE, is_in_cloud);
        mesh.start(1, node(10 * GB));
        let model = mesh.facts.model.clone().unwrap();
        let facts = mesh.listing(&[model.manifest.experts[&first].exact.id]);
        let experts = facts.experts(&model, &BTreeSet::new());
        let found = [first, second].map(|expert| Vec::from_iter(experts[&expert].sensible()));
        let all = || Precision::ALL.to_vec();
        assert_eq!(found, if is_in_cloud { [all(), all()] } else { [vec![Q4, Exact], vec![Q4]] });

        let sources = Sources::of(&facts);
        let loads = [(first, Exact), (first, Q8), (second, Exact)].map(|(expert, at)| sources.first_expert(expert, at));
        assert_eq!((loads, sources.first_trunk(&(0..24), Exact)), ([Exact, Q4, Q4], Q4));
        assert_eq!(sources.final_trunk(&(0..24), Q8), if is_in_cloud { Q8 } else { Q4 });
    }
}

/// A settled mesh whose memory is between the sizes of the two lower files: one node, or two stages.
fn halfway(nodes: u64) -> Mesh {
    let mut mesh = mesh(&THREE, true);
    let bytes =
        if nodes == 1 { mesh.file_bytes(Q4).midpoint(mesh.file_bytes(Q8)) } else { mesh.file_bytes(Q4) / 10 * 9 };
    (1..=nodes).for_each(|id| mesh.start(id, node(bytes)));
    mesh.listing(&[]);
    mesh.settle();
    assert_eq!(mesh.stages().is_empty(), nodes == 1);
    mesh
}

#[test]
fn rungs_on_disk_replace_planned_ones_while_the_cloud_is_unreachable() {
    for nodes in [1, 2] {
        let mut mesh = halfway(nodes);
        let manifest = mesh.facts.model.clone().unwrap().manifest;
        mesh.listing(&Vec::from_iter(manifest.experts.values().map(|part| part.exact.id)));
        let counts = |mesh: &Mesh| [Q8, Exact].map(|rung| mesh.assigned(&[rung]).len());
        // Slow downloads do not count as a stall.
        mesh.without_middle_rung(0);
        mesh.without_middle_rung(600);
        mesh.facts.cannot_raise = true;
        mesh.without_middle_rung(0);
        mesh.without_middle_rung(100);
        let [middle, highest] = counts(&mesh);
        assert!(middle > 50, "{middle}");

        mesh.without_middle_rung(30);
        let offline = counts(&mesh);
        assert!(offline[0] < 10 && offline[1] > highest + middle / 4, "{offline:?} after {middle}, {highest}");

        mesh.work();
        mesh.after(if offline[0] > 0 { 0 } else { 3600 });
        assert!(counts(&mesh)[0] > middle / 2, "{:?} after {middle}", counts(&mesh));
    }
}

#[test]
fn only_a_large_shift_of_traffic_is_worth_downloads() {
    let mut avoided = 0;
    for nodes in [1, 2] {
        // Odd experts become `percent` more popular. Returns the number of downloads.
        let shift = |percent: u32, is_listed: bool| {
            let mut mesh = halfway(nodes);
            let fetched = mesh.assigned(&[Q8, Exact]);
            mesh.listing(if is_listed { &fetched[..] } else { &[] });
            let layer = (2..=33).map(|count| count * (100 + count % 2 * percent) - 1).collect();
            mesh.record().routing = Some(Arc::new(vec![layer; 24]));
            mesh.settle();
            mesh.assigned(&[Q8, Exact]).iter().filter(|blob| !fetched.contains(blob)).count()
        };
        avoided += shift(30, false);
        assert_eq!(shift(30, true), 0);
        assert!(shift(1000, true) > 0);
    }
    assert!(avoided > 0);
}

#[test]
fn a_blob_that_two_rungs_share_is_offered_at_both() {
    let blob = |bytes| BlobEntry { bytes, ..BlobEntry::default() };
    let slices = Slices { base: Some(blob(50)), refine: Some(blob(50)), exact: blob(40) };
    assert!(SizeByPrecision::in_manifest(&slices, Nesting::Separate).sensible().eq(Precision::ALL));
    let sizes = mesh(&TWO, true).sizes();
    assert_eq!(exchange_bytes(sizes.experts()), sizes.largest_expert_bytes(Q4));
}

#[test]
fn disk_budget_includes_the_lowest_rung_of_upgraded_experts() {
    let mut mesh = mesh(&THREE, true);
    let sizes = mesh.sizes();
    let disk_bytes = 2 * mesh.file_bytes(Q4);
    mesh.start(1, Node { disk_bytes: Some(disk_bytes), ..node(10 * GB) });
    let trunk = mesh.listing(&[]).offer(NodeId(1)).unwrap().trunk.unwrap();
    mesh.settle();
    let held = mesh.layout().replicas.into_iter().map(|(expert, hosts)| (expert, hosts[&NodeId(1)]));
    let raised: u64 = held.filter(|(_, at)| *at > Q4).map(|(expert, at)| sizes.expert_bytes(expert, at)).sum();
    assert!(raised > 0 && sizes.disk_fixed_bytes(trunk) + sizes.experts_bytes(Q4) + raised <= disk_bytes);
}

#[test]
fn a_shortfall_names_the_lowest_rung() {
    let mut mesh = mesh(&THREE, true);
    mesh.start(1, node(mesh.file_bytes(Q4) / 2));
    mesh.settle();
    assert!(mesh.report.problem.as_ref().is_some_and(|why| why.contains("lowest rung is Q2_K")), "{:?}", mesh.report);
}
