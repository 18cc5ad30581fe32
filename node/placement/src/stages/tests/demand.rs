//! Replicas follow the sites of users and the requests that queue.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::monotonic::{Service, service};
use super::worlds::random_node;
use super::*;
use crate::stages::GAIN_MIN;
use crate::usage::concurrency::Concurrency;
use crate::usage::users::EntryTokens;

const FAR_US: u32 = 80_000;
const NOTHING: [&str; 0] = [];

/// A node that needs one other for the exact model, and accepts no less.
fn half() -> Node {
    Node { accepts: Bounds::only(Precision::Exact), ..holding(SMALL, 0.6) }
}

impl Mesh {
    /// A settled mesh on default settings, whose `far` nodes join later at a second site.
    fn at_sites(shape: Shape, near: Vec<Node>, far: Vec<Node>) -> Self {
        let mut mesh = Self::settled(shape, near);
        mesh.has_demand = true;
        mesh.add_site(far);
        mesh.after(3600);
        mesh
    }

    fn add_site(&mut self, nodes: Vec<Node>) {
        let site = self.nodes.len() as u64 + 1;
        for (id, node) in (site..).zip(nodes) {
            self.sites.insert(NodeId(id), site);
            self.start(id, node);
        }
        // Until the leader has adopted these reports, it knows only the joiners' side of each link.
        self.now += Duration::from_secs(60);
        self.settle();
    }

    /// The round trip between two nodes at different sites.
    pub(super) fn distance_us(&self, one: NodeId, other: NodeId) -> u32 {
        if self.sites.get(&one) == self.sites.get(&other) { 0 } else { FAR_US }
    }

    /// Reports that a node has had this many tokens, and waits for the leader to adopt that.
    fn use_node(&mut self, id: u64, tokens: u32) -> Vec<&'static str> {
        self.report_of(id).written = tokens;
        self.after(60)
    }

    /// Keeps this many requests running on each of these nodes.
    fn run(&mut self, requests: &[(u64, u32)], seconds: u64) -> Vec<&'static str> {
        self.running = requests.iter().map(|&(id, count)| (NodeId(id), count)).collect();
        let mut entries = self.settle();
        for _ in 0..seconds / 30 {
            entries.extend(self.after(30));
        }
        entries
    }

    fn replicas(&self) -> usize {
        replicas_of(&self.layout().stages)
    }

    /// The nodes on the best deployed route of a node, and its decode speed.
    fn route_of(&self, id: u64) -> Option<(BTreeSet<u64>, f64)> {
        let facts = self.plan_facts();
        let model = facts.model.as_ref()?;
        let resources = facts.resources(model, &facts.down(), Bounds::AUTO)?;
        let loss = facts.expected_loss();
        let forecasts = facts.stage_input(model, &resources, &loss, &facts.reports).forecast(&self.layout());
        let forecast = forecasts.get(&NodeId(id))?;
        Some((forecast.route.iter().map(|slot| slot.node.0).collect(), 1.0 / forecast.timing.token_s()))
    }

    /// The predicted throughput of the deployed layout.
    fn throughput(&self) -> f64 {
        let facts = self.plan_facts();
        let model = facts.model.as_ref().unwrap();
        let resources = facts.resources(model, &facts.down(), Bounds::AUTO).unwrap();
        let loss = facts.expected_loss();
        let mut input = facts.stage_input(model, &resources, &loss, &facts.reports);
        input.is_held = true;
        input.concurrency = Concurrency { keeps_deployed: true, ..Concurrency::default() };
        input.merit().map_or(0.0, |merit| merit.throughput)
    }

    #[track_caller]
    fn nodes_for(&self, id: u64) -> Vec<u64> {
        Vec::from_iter(self.route_of(id).expect("it has a route").0)
    }

    /// Checks that neither time nor a new leader changes the layout.
    #[track_caller]
    fn assert_stable(&mut self) {
        let before = self.stages();
        self.leader = Leader::default();
        let mut entries = self.settle();
        for seconds in [20, 100, 900, 3600] {
            entries.extend(self.after(seconds));
        }
        assert_eq!(entries, NOTHING, "{before:?} became {:?}\n{:?}", self.stages(), self.nodes);
    }
}

#[test]
fn a_site_with_users_gets_a_route_of_any_shape_and_nothing_else_moves() {
    let third = Node { speed: 0.5, devices: holding(SMALL, 0.45).devices, ..half() };
    for far in [vec![holding(SMALL, 1.2)], vec![half(); 2], vec![third; 3]] {
        let site = Vec::from_iter((5..).take(far.len()));
        let mut mesh = Mesh::at_sites(SMALL, vec![half(); 4], Vec::new());
        mesh.use_node(1, 5000);
        let before = mesh.stages();
        mesh.add_site(far);
        assert_eq!(mesh.stages(), before, "nobody uses the site");

        mesh.causes();
        assert_eq!(mesh.use_node(5, 1000), ["deploy"]);
        assert_eq!(mesh.causes(), [Cause::Traffic].into());
        assert_eq!(mesh.nodes_for(5), site);
        assert!(before.iter().all(|stage| mesh.stages().contains(stage)), "{:?}", mesh.stages());
        mesh.check();
        mesh.assert_stable();

        mesh.use_node(5, 999);
        assert_eq!(mesh.stages(), before);
    }
}

#[test]
fn users_on_a_node_without_memory_get_a_route_on_their_neighbors() {
    let mut mesh = Mesh::at_sites(SMALL, vec![half(); 2], vec![node(MIB), half(), half()]);
    mesh.use_node(3, 2000);
    assert_eq!(mesh.nodes_for(3), [4, 5]);
    mesh.assert_stable();
}

#[test]
fn every_site_with_users_gets_a_route_unless_the_user_has_set_a_number() {
    let mut mesh = Mesh::at_sites(SMALL, vec![half(); 2], vec![half(); 2]);
    mesh.add_site(vec![half(); 2]);
    for id in [1, 3, 5] {
        mesh.use_node(id, 3000);
    }
    assert_eq!([1, 3, 5].map(|id| mesh.nodes_for(id)), [[1, 2], [3, 4], [5, 6]]);
    mesh.assert_stable();
    for replicas in [2, 1] {
        mesh = mesh.with(Split::Auto, replicas);
        assert_eq!(mesh.replicas(), usize::from(replicas));
        mesh.assert_stable();
    }
}

#[test]
fn small_nodes_at_a_site_form_a_chain_beside_a_distant_complete_copy() {
    // The link adds only a third to a token's time, which is no reason for one site to depend on several nodes.
    let slow = |node: Node| Node { speed: 0.1, ..node };
    let mut mesh = Mesh::at_sites(SMALL, vec![slow(holding(SMALL, 1.2))], vec![slow(half()); 2]);
    mesh.use_node(1, 50_000);
    assert_eq!(mesh.stages(), []);
    mesh.use_node(2, 1000);
    assert_eq!([1, 2].map(|id| mesh.nodes_for(id)), [vec![1], vec![2, 3]]);
    mesh.assert_stable();
}

#[test]
fn a_longer_context_neither_joins_two_sites_nor_keeps_the_smaller_from_its_route() {
    let growing = |share| Node { grows_kv: true, speed: 4.0, devices: holding(GRANITE, share).devices, ..half() };
    let mut mesh = Mesh::new(GRANITE, []);
    mesh.has_demand = true;
    mesh.sites = [3, 4].map(|id| (NodeId(id), 3)).into();
    for (id, share) in (1..).zip([0.7, 0.7, 0.58, 0.58]) {
        mesh.start(id, growing(share));
    }
    mesh.settle();
    assert_eq!(mesh.staged_nodes(), [1, 2].into());
    let context = mesh.context_tokens();

    mesh.use_node(1, 5000);
    mesh.use_node(3, 5000);
    assert_eq!([1, 3].map(|id| mesh.nodes_for(id)), [[1, 2], [3, 4]]);
    let reserved = mesh.layout().stages[&Slot::new(NodeId(3), 0)].reserved_tokens as usize;
    assert!(KV_TOKENS < reserved && reserved < context && mesh.context_tokens() == context, "{reserved} {context}");
    mesh.check();
    mesh.assert_stable();
}

#[test]
fn a_site_gets_no_route_that_is_slower_than_the_link() {
    let mut mesh = Mesh::at_sites(SMALL, vec![half(); 2], vec![Node { speed: 0.05, ..half() }; 2]);
    assert_eq!([mesh.use_node(1, 5000), mesh.use_node(3, 5000)].concat(), NOTHING);
}

#[test]
fn users_at_one_site_bring_no_stage_to_another() {
    for far in [vec![holding(SMALL, 1.2)], vec![half(); 2]] {
        let mut mesh = Mesh::at_sites(SMALL, vec![half(); 3], Vec::new());
        mesh.use_node(1, 5000);
        mesh.add_site(far);
        mesh.after(3600);
        assert!(mesh.staged_nodes().iter().all(|id| *id <= 3), "{:?}", mesh.stages());
    }
}

#[test]
fn requests_that_queue_for_minutes_get_replicas_as_the_plan_predicts() {
    let mut mesh = Mesh::at_sites(SMALL, vec![half(); 12], Vec::new());
    let before = mesh.stages();
    assert!(before.len() <= 8, "{before:?}");
    let (_, predicted) = Proposal::plan(&mesh.plan_facts(), None, Some(48.0), None).unwrap();
    let crowd = Vec::from_iter((1..=12).map(|id| (id, 4)));
    assert_eq!([mesh.run(&crowd, 90), mesh.run(&[], 60)].concat(), NOTHING, "a burst");

    mesh.causes();
    assert_eq!(mesh.run(&crowd, 150), ["deploy"]);
    assert_eq!(mesh.causes(), [Cause::Queueing].into());
    assert_eq!([mesh.stages().len(), predicted.stages.len()], [12, 12]);
    let said = predicted.replication.unwrap();
    assert!(said.contains(&format!("each layer has {} replicas. They still queue", mesh.replicas())), "{said}");
    assert!(before.iter().all(|stage| mesh.stages().contains(stage)), "{:?}", mesh.stages());
    mesh.check();
    mesh.assert_stable();

    assert_eq!(mesh.run(&[], 840), NOTHING, "a pause");
    mesh.run(&[], 90);
    assert_eq!((mesh.replicas(), mesh.causes()), (2, [Cause::QueueingEnded].into()));
}

#[test]
fn a_number_of_replicas_that_the_user_has_set_stays_under_load() {
    let mut mesh = Mesh::new(SMALL, vec![half(); 12]).with(Split::Auto, 2);
    mesh.after(3600);
    assert_eq!(mesh.run(&[(1, 48)], 600), NOTHING);
    let (_, plan) = Proposal::plan(&mesh.plan_facts(), None, None, None).unwrap();
    assert!(plan.replication.unwrap().contains("`coel model replicas` has fixed"));

    mesh.update(&Update::AutoReplicas);
    mesh.settle();
    assert_eq!(mesh.stages().len(), 12);
}

#[test]
fn a_queue_gets_replicas_at_its_own_site() {
    let mut mesh = Mesh::at_sites(SMALL, vec![half(); 4], vec![half(); 6]);
    mesh.add_site(vec![half(); 2]);
    mesh.use_node(1, 3000);
    mesh.use_node(5, 3000);
    mesh.run(&[(1, 1), (5, 30)], 150);
    assert_eq!(mesh.staged_nodes(), (1..=10).collect());
    mesh.assert_stable();
}

#[test]
fn small_nodes_relieve_a_complete_copy_only_while_requests_queue() {
    let mut mesh = Mesh::at_sites(SMALL, vec![holding(SMALL, 1.2), half(), half()], Vec::new());
    assert_eq!(mesh.run(&[(1, 7)], 600), NOTHING);
    assert_eq!(mesh.stages(), []);
    mesh.causes();
    mesh.run(&[(1, 16)], 150);
    assert_eq!((mesh.staged_nodes(), mesh.causes()), ([1, 2, 3].into(), [Cause::Queueing].into()));
    assert_eq!(mesh.run(&[(1, 16)], 1200), NOTHING);
    mesh.run(&[], 960);
    assert_eq!(mesh.stages(), []);
}

/// The mean concurrent requests at two sites: each has a working day with a peak, and the first a lunch break.
fn usual_requests(minute: u64) -> [f64; 2] {
    let first = match minute {
        ..480 | 720..730 | 1020.. => 0.0,
        600..840 => 30.0,
        _ => 2.0,
    };
    let second = match minute {
        ..780 | 1200.. => 0.0,
        960..1080 => 12.0,
        _ => 1.0,
    };
    [first, second]
}

#[test]
fn a_day_of_shifting_load_changes_the_layout_only_when_the_load_does() {
    for seed in crate::tests::seeds(1) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut mesh = Mesh::at_sites(SMALL, vec![half(); 4], vec![half(); 4]);
        for id in 9..=12 {
            mesh.start(id, half());
        }
        mesh.after(3600);
        let at_night = mesh.stages().len();
        let mut entered = BTreeMap::<u64, EntryTokens>::new();
        let mut sizes = vec![(0, at_night)];
        for step in 0..2 * 60 * 26 {
            let minute = step / 2;
            // Clients choose a random node of their site, and their number varies by half. Every 50 minutes, a burst
            // lasts for one.
            let burst = if minute % 50 == 0 { 8.0 } else { 1.0 };
            let mut requests = Vec::new();
            for (usual, first) in usual_requests(minute).into_iter().zip([1, 5]) {
                let count = (usual * burst * random.random_range(0.5..1.5)).round() as u32;
                let here = random.random_range(0..=count).midpoint(count / 2);
                requests.extend([(first, here), (first + 1, count - here)]);
            }
            for &(id, count) in &requests {
                let tokens = entered.entry(id).or_default();
                (0..40 * count.min(4)).for_each(|_| tokens.note(mesh.now));
                mesh.report_of(id).written = tokens.tokens(mesh.now) as u32;
            }
            if [660, 1000].contains(&minute) && step % 2 == 0 {
                mesh.leader = Leader::default();
            }
            let before = mesh.stages();
            mesh.run(&requests, 30);
            let after = mesh.stages();
            if after != before {
                let (fewer, more) = if after.len() < before.len() { (&after, &before) } else { (&before, &after) };
                assert!(fewer.iter().all(|stage| more.contains(stage)), "seed {seed}: {before:?} became {after:?}");
                sizes.push((minute, after.len()));
            }
        }
        println!("seed {seed}: stages from each minute on: {sizes:?}");
        let size_at = |minute: u64| sizes.iter().rfind(|(since, _)| *since <= minute).unwrap().1;
        assert_eq!([590, 610, 735, 830, 1559].map(size_at), [4, 8, 8, 10, 4], "seed {seed}: {sizes:?}");
        assert!(size_at(955) < size_at(830).min(size_at(990)), "seed {seed}: {sizes:?}");
        for three in sizes.windows(3) {
            let [(_, first), (changed, second), (changed_again, third)] = [three[0], three[1], three[2]];
            let is_undone = first.cmp(&second) != second.cmp(&third);
            assert!(!is_undone || changed_again - changed >= 15, "seed {seed}: {sizes:?}");
        }
        // Either peak adds replicas and drops them, and so does the second site. A fall may take several steps.
        assert!(sizes.len() - 1 <= 9, "seed {seed}: {sizes:?}");
    }
}

/// Checks that the `users` have lost neither quality nor, unless they have gained some, speed, and that the layout stays.
#[track_caller]
fn assert_no_worse(mesh: &mut Mesh, old: &Service, users: [u64; 2]) -> Service {
    let new = service(mesh).expect("it still serves");
    assert!(new.loss <= old.loss + new.rounding && new.context >= old.context, "{old:?} became {new:?}");
    for node in users.map(NodeId).iter().filter(|node| old.tokens_s.contains_key(node)) {
        assert!(new.gains_quality(old) || new.tokens_s[node] >= 0.95 * old.tokens_s[node], "{old:?} became {new:?}");
    }
    if !mesh.stages().is_empty() {
        mesh.check();
    }
    let settled = mesh.stages();
    for seconds in [20, 900, 3600] {
        mesh.after(seconds);
        assert_eq!(mesh.stages(), settled, "{:?}", mesh.nodes);
    }
    new
}

/// Gives each of some random meshes at two sites users and requests, and passes it to `check` with its former service,
/// the nodes with users, and a node that could join.
fn check_meshes_under_demand(check: impl Fn(&mut Mesh, &Service, [u64; 2], Node)) {
    let count = std::env::var("COEL_MESHES").map_or(40, |count| count.parse().expect("COEL_MESHES is a number"));
    let mut grown = 0;
    for seed in crate::tests::seeds(count) {
        eprintln!("seed {seed}");
        let mut random = StdRng::seed_from_u64(seed);
        let shape = [SMALL, DENSE][random.random_range(0..2)];
        let mut site = || {
            let nodes = random.random_range(2..6);
            Vec::from_iter((0..nodes).map(|_| Node { ping_us: 300, ..random_node(shape, &mut random) }))
        };
        let mut mesh = Mesh::at_sites(shape, site(), site());
        let users = [1, mesh.nodes.len() as u64];
        mesh.after(3600);
        let Some(old) = service(&mesh) else { continue };
        let stages = mesh.stages().len();

        for id in users {
            mesh.report_of(id).written = random.random_range(1000..50_000);
        }
        mesh.run(&users.map(|id| (id, random.random_range(0..20))), 180);
        mesh.after(3600);
        mesh.after(3600);
        grown += u64::from(mesh.stages().len() > stages);
        let spare = Node { ping_us: 300, ..random_node(shape, &mut random) };
        check(&mut mesh, &old, users, spare);
    }
    assert!(grown >= count / 10, "{grown}");
}

#[test]
fn demand_never_makes_a_random_mesh_worse_and_its_layout_is_stable() {
    check_meshes_under_demand(|mesh, old, users, _| {
        assert_no_worse(mesh, old, users);
    });
}

/// Lets `node` join the site of the busier of the `users`, and returns the service before and after.
fn join_under_demand(mesh: &mut Mesh, users: [u64; 2], node: Node) -> (Service, Service) {
    let old = service(mesh).expect("it still serves");
    let neighbor = users.map(NodeId).into_iter().max_by_key(|id| mesh.running[id]).unwrap();
    if let Some(site) = mesh.sites.get(&neighbor).copied() {
        mesh.sites.insert(NodeId(20), site);
    }
    mesh.start(20, node);
    for seconds in [60, 3600, 3600] {
        mesh.after(seconds);
    }
    let new = assert_no_worse(mesh, &old, users);
    (old, new)
}

#[test]
fn a_node_that_joins_under_demand_makes_no_user_slower() {
    check_meshes_under_demand(|mesh, _, users, node| {
        join_under_demand(mesh, users, node);
    });
}

#[test]
fn a_node_that_joins_under_demand_lengthens_no_queue() {
    check_meshes_under_demand(|mesh, _, users, node| {
        let before = mesh.stages();
        let throughput = mesh.throughput();
        let (old, new) = join_under_demand(mesh, users, node);
        let has_queue = mesh.running.values().sum::<u32>() as usize > mesh.stages().len().max(1);
        if has_queue && !new.gains_quality(&old) {
            assert!(GAIN_MIN * mesh.throughput() >= throughput, "{before:?} became {:?}", mesh.stages());
        }
    });
}
