//! Which route a request takes.

use std::time::Duration;

use coel_store::{NodeId, Precision};

use super::replicated;
use super::world::{ENTRY, World, nodes, prompt};
use crate::Failure;

fn route(world: &World) -> Result<Vec<u64>, String> {
    world.entry.route(world.now).map(|route| nodes(&route)).map_err(|error| error.to_string())
}

fn take(world: &mut World, tokens: &[u32]) -> Vec<u64> {
    let id = world.open();
    nodes(&world.advance(id, 0, tokens).unwrap().route)
}

#[test]
fn a_distant_fast_server_is_used_only_if_it_helps() {
    let mut world = World::new(&[(1, 0..2), (2, 2..4), (3, 0..4)]);
    for (round_trip_ms, expected) in [(2, vec![3]), (40, vec![1, 2])] {
        world.change(|topology| {
            topology.stages[2].step = Duration::from_micros(100);
            let link = |node, ms| ((ENTRY, NodeId(node)), Duration::from_millis(ms));
            topology.round_trips = [link(2, 1), link(3, round_trip_ms)].into();
        });
        assert_eq!(route(&world), Ok(expected));
    }
}

#[test]
fn requests_stay_at_their_own_site_until_its_queue_costs_more_than_the_link() {
    let mut world = replicated();
    world.change(|topology| {
        // The near stages are half as fast.
        for (stage, ms) in topology.stages.iter_mut().zip([10, 10, 20, 20]) {
            stage.step = Duration::from_millis(ms);
        }
        let site = |node: u64| [2, 3].contains(&node);
        let link = |from: u64, to: u64| Duration::from_millis(if site(from) == site(to) { 1 } else { 80 });
        let pairs = [ENTRY.0, 2, 4].into_iter().flat_map(|from| (2..=5).map(move |to| (from, to)));
        topology.round_trips = pairs.map(|(from, to)| ((NodeId(from), NodeId(to)), link(from, to))).collect();
    });
    let routes = [(); 4].map(|()| take(&mut world, &[1]));
    assert_eq!(routes, [[4, 5], [4, 5], [4, 5], [2, 3]]);
}

#[test]
fn precision_outweighs_a_little_speed_only_if_it_is_preferred() {
    let mut world = replicated();
    world.change(|topology| topology.stages[0].trunk = Precision::Q4);
    assert_eq!(route(&world), Ok(vec![2, 3]));
    world.change(|topology| topology.prefers_exact = true);
    assert_eq!(route(&world), Ok(vec![4, 3]));
}

#[test]
fn concurrent_requests_spread_and_a_conversation_returns_to_its_cache() {
    let mut world = replicated();
    assert_eq!(take(&mut world, &[1; 10]), [2, 3]);
    let id = world.open();
    assert_eq!(nodes(&world.advance(id, 0, &prompt(100)).unwrap().route), [4, 5]);
    world.close(id);
    world.change(|topology| topology.stages[2..].iter_mut().for_each(|stage| stage.sessions = 1));
    assert_eq!(route(&world), Ok(vec![2, 3]));
    assert_eq!(take(&mut world, &prompt(150)), [4, 5]);
}

#[test]
fn requests_for_a_small_model_spread_although_pings_differ() {
    let mut world = World::new(&[(2, 0..4), (3, 0..4)]);
    world.change(|topology| {
        topology.stages.iter_mut().for_each(|stage| stage.step = Duration::from_micros(200));
        let link = |node, us| ((ENTRY, NodeId(node)), Duration::from_micros(us));
        topology.round_trips = [link(2, 1000), link(3, 2500)].into();
    });
    assert_eq!([(); 6].map(|()| take(&mut world, &[1])[0]), [2, 3, 2, 3, 2, 3]);
}

#[test]
fn failover_prefers_a_replica_with_the_same_bits() {
    let mut world = World::new(&[(2, 0..2), (3, 2..4), (4, 2..4), (5, 2..4), (6, 2..4)]);
    world.change(|topology| {
        topology.stages.iter_mut().for_each(|stage| stage.class = "cpu".into());
        topology.stages[2].class = "cuda".into();
        topology.stages[3].trunk = Precision::Q8;
        topology.stages[4].step *= 10;
    });
    let id = world.open();
    assert_eq!(nodes(&world.advance(id, 0, &[1]).unwrap().route), [2, 3]);
    world.kill(3);
    assert_eq!(nodes(&world.advance(id, 1, &[1]).unwrap().route), [2, 6]);
}

#[test]
fn a_request_goes_where_it_fits() {
    let mut world = replicated();
    world.change(|topology| topology.stages[1].kv_tokens = 64);
    assert_eq!(take(&mut world, &prompt(100)), [2, 5]);
    world.change(|topology| topology.stages[3].kv_tokens = 64);
    let id = world.open();
    assert_eq!(world.advance(id, 0, &prompt(100)), Err(Failure::TooLong { limit: 64 }));
}

#[test]
fn a_missing_route_names_the_layers_and_their_nodes() {
    let mut world = World::new(&[(2, 0..1), (3, 1..2), (4, 2..4)]);
    world.change(|topology| {
        topology.names.insert(NodeId(2), "attic".into());
        topology.stages.remove(2);
        topology.stages[0].is_usable = false;
    });
    let why = "no node runs layer 0 (down or still loading: attic); no node runs layers 2-3";
    assert_eq!(route(&world), Err(why.into()));
    assert_eq!(route(&World::new(&[(2, 0..3), (3, 2..4)])), Err("no node runs layer 3".into()));
}

#[test]
fn a_request_that_outgrows_one_stage_keeps_the_others() {
    let (mut world, tokens) = (World::new(&[(2, 0..2), (3, 2..4), (4, 2..4)]), prompt(600));
    world.change(|topology| topology.stages[1].kv_tokens = 512);
    let id = world.open();
    assert_eq!(nodes(&world.advance(id, 0, &tokens[..100]).unwrap().route), [2, 3]);
    assert_eq!(nodes(&world.advance(id, 100, &tokens[100..]).unwrap().route), [2, 4]);
    assert_eq!(world.take_computed(), [(2, 600), (3, 100), (4, 600)]);
}
