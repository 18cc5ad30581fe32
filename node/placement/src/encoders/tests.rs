//! Runs the encoders' schedule on simulated hosts, and checks their memory and pacing rules.

use std::collections::VecDeque;
use std::time::Duration;

use coel_store::NodeId;

use super::memory::{Accounts, Occupancy, Reserve, set_aside, sufficient_budget, unpaged_bytes};
use super::pace::{Lane, Pace};
use super::schedule::{Attempt, EncoderNode, Schedule, chunks};

#[derive(Debug, Clone, Copy, PartialEq)]
enum Host {
    /// Takes this many ticks for a chunk.
    Takes(usize),
    /// Takes one tick, until it dies at this tick.
    DiesAt(usize),
    Asleep,
    /// Takes one tick, but has no free memory.
    Full,
    TooSmall,
}
use Host::{Asleep, DiesAt, Full, Takes, TooSmall};

fn node(id: usize) -> EncoderNode {
    EncoderNode { node: NodeId(id as u64), is_stored: true, ..EncoderNode::default() }
}

/// The ticks that a request takes and the chunks that each host contributes, or `None` if it fails.
fn run(hosts: &[Host], chunks: usize) -> Option<(usize, Vec<usize>)> {
    let mut schedule = Schedule::new(Lane::Bulk, (0..hosts.len()).map(node).collect(), chunks);
    let (mut queues, mut counts) = (vec![VecDeque::new(); hosts.len()], vec![0; hosts.len()]);
    for tick in 0..10_000 {
        while let Some((attempt, chunk)) = schedule.next_call() {
            queues[attempt.node.0 as usize].push_back((attempt, chunk, 0));
        }
        if queues.iter().all(VecDeque::is_empty) {
            return schedule.is_finished().then_some((tick, counts));
        }
        for (index, &host) in hosts.iter().enumerate() {
            let Some((attempt, chunk, spent)) = queues[index].pop_front() else { continue };
            match host {
                Takes(ticks) if spent + 1 < ticks => queues[index].push_front((attempt, chunk, spent + 1)),
                Asleep => queues[index].push_front((attempt, chunk, spent)),
                DiesAt(end) if tick >= end => schedule.failed(attempt, false),
                Full if !attempt.displaces => schedule.failed(attempt, true),
                TooSmall => schedule.failed(attempt, true),
                _ => {
                    schedule.done(chunk);
                    counts[index] += 1;
                    queues.iter_mut().for_each(|queue| queue.retain(|call| call.1 != chunk));
                }
            }
        }
    }
    panic!("the request never ends with {hosts:?}");
}

#[test]
fn a_batch_is_divided_by_speed_and_a_straggler_delays_nothing() {
    assert_eq!(run(&[Takes(2)], 40), Some((80, vec![40])));
    assert_eq!(run(&[Takes(2), Takes(2)], 40), Some((40, vec![20, 20])));
    assert_eq!(run(&[Takes(3), Takes(1)], 40), Some((30, vec![10, 30])));
    assert_eq!(run(&[Asleep, Takes(500), Takes(1)], 40), Some((40, vec![0, 0, 40])));
}

#[test]
fn a_request_finishes_whenever_one_node_can_run_it() {
    let kinds = [Takes(1), Takes(7), DiesAt(0), DiesAt(2), Full, TooSmall];
    for (number, chunks) in (0..6 * 6 * 6).flat_map(|number| [(number, 1), (number, 9)]) {
        let hosts = [number % 6, number / 6 % 6, number / 36].map(|index| kinds[index]);
        let has_free_host = hosts.iter().any(|host| matches!(host, Takes(_)));
        let Some((_, counts)) = run(&hosts, chunks) else {
            assert!(!has_free_host && !hosts.contains(&Full), "{hosts:?}");
            continue;
        };
        assert_eq!(counts.iter().sum::<usize>(), chunks, "{hosts:?}");
        let displacing = hosts.iter().zip(&counts).filter(|(host, count)| **host == Full && **count > 0).count();
        assert!(displacing <= usize::from(!has_free_host), "{hosts:?}: {counts:?}");
    }
}

#[test]
fn only_an_image_or_a_large_batch_causes_a_download() {
    let asked = |lane, second: EncoderNode, chunks| {
        let mut schedule = Schedule::new(lane, vec![node(0), second], chunks);
        std::iter::from_fn(|| schedule.next_call()).map(|(Attempt { node, .. }, _)| node.0).collect::<Vec<_>>()
    };
    let fast = EncoderNode { threads: 16, is_stored: false, ..node(1) };
    assert_eq!(asked(Lane::Query, fast, 1), [0]);
    assert_eq!(asked(Lane::Bulk, fast, 7), [0, 0]);
    assert_eq!(asked(Lane::Bulk, fast, 8), [0, 1, 0, 1]);
    assert_eq!(asked(Lane::Image, fast, 1), [1]);
    assert_eq!(asked(Lane::Image, EncoderNode { is_impaired: true, ..fast }, 1), [0]);
    assert_eq!(asked(Lane::Query, EncoderNode { is_loaded: true, ..node(1) }, 1), [1]);
    assert_eq!(asked(Lane::Query, EncoderNode { is_loaded: true, calls: 1, ..node(1) }, 1), [0]);
}

#[test]
fn chunks_keep_inputs_whole_and_in_order() {
    assert_eq!(chunks(&[4, 6, 1, 30, 2, 2], 10), [0..2, 2..3, 3..4, 4..6]);
    assert_eq!([false, true].map(|reranks| Lane::of(&[300, 300], reranks)), [Lane::Bulk, Lane::Query]);
    assert_eq!([512, 513].map(|tokens| Lane::of(&[tokens], true)), [Lane::Query, Lane::Bulk]);
}

#[test]
fn memory_comes_from_free_space_then_grown_pools_then_experts() {
    let sparse = Occupancy { used: 50, unplanned: 0, budget: 50, grown: 50, planned: 50, least: 30 };
    let dense = Occupancy { used: 35, unplanned: 0, budget: 40, grown: 35, planned: 25, least: 25 };
    let node = Accounts { budget_bytes: 100, models: [(1, sparse), (2, dense)].into(), ..Accounts::default() };
    assert_eq!((node.room(false), node.room(true), node.unused_bytes()), (15, 45, 15));
    let parts = |awaited_bytes| [1, 2].map(|lease| Accounts { awaited_bytes, ..node.clone() }.reserve(lease).bytes);
    assert_eq!([10, 15, 25, 30, 99].map(parts), [[0, 0], [0, 5], [0, 15], [5, 15], [20, 15]]);
    assert_eq!(Accounts { pending_bytes: 20, ..node.clone() }.reserve(2), Reserve { bytes: 0, aside_bytes: 10 });
    assert_eq!(Accounts { aside_bytes: 20, ..node }.reserve(2), Reserve { bytes: 0, aside_bytes: 10 });
    assert_eq!(set_aside(100, vec![('a', 60), ('b', 15), ('c', 10)]), [('b', 15), ('c', 10)].into());
}

/// A model with 10 bytes free, 10 in a grown pool and 30 in experts that may be paged.
fn accounts(held_bytes: u64, tokenizer_bytes: u64, row_bytes: u64) -> Accounts {
    let models = [(1, Occupancy { used: 90, unplanned: 0, budget: 100, grown: 90, planned: 80, least: 50 })].into();
    Accounts { budget_bytes: 100, models, held_bytes, tokenizer_bytes, row_bytes, ..Accounts::default() }
}

#[test]
fn tokenizers_count_like_weights_and_image_rows_page_no_experts() {
    let node = accounts(5, 20, 7);
    assert_eq!((node.room(false), node.room(true), node.encoder_bytes()), (0, 50, 32));
    assert_eq!(node.reserve(1), Reserve { bytes: 25, aside_bytes: 32 });
}

#[test]
fn other_charges_borrow_from_models_but_not_from_encoders() {
    let node = Accounts { borrowed_bytes: 70, ..accounts(0, 0, 0) };
    assert_eq!((node.reserve(1).bytes, node.room(true)), (50, 50));
}

#[test]
fn the_advised_budget_holds_the_encoder_however_many_experts_it_attracts() {
    for (fixed, paging, all_experts) in [(0, 0, 0), (40, 0, 0), (40, 7, 30), (40, 7, 1000), (1, 90, 1000)] {
        for needed in 1..200 {
            let budget_bytes = sufficient_budget(needed, fixed + paging);
            let experts = (budget_bytes - fixed).min(all_experts);
            let model = Occupancy { least: fixed + unpaged_bytes(experts, paging), ..Occupancy::default() };
            let node = Accounts { budget_bytes, models: [(1, model)].into(), ..accounts(0, 300, 0) };
            assert!(node.room(true) >= needed, "{needed} in {node:?}");
        }
    }
}

#[test]
fn an_idle_encoder_goes_sooner_the_more_it_costs() {
    // An embedding model, a tower, an orphaned tower, and an embedding model under pressure.
    let cases = [(false, false, false), (true, false, false), (true, true, false), (false, false, true)];
    let seconds =
        |node: Accounts| cases.map(|(tower, orphan, pressed)| node.idle_max(tower, orphan, pressed).as_secs());
    assert_eq!(seconds(accounts(8, 2, 50)), [300, 300, 30, 3]);
    assert_eq!(seconds(accounts(8, 3, 0)), [30, 3, 3, 3]);
    assert_eq!(seconds(Accounts { tokenizer_bytes: 9, ..Accounts::default() })[0], 300, "a node without a budget");
}

#[test]
fn work_beside_decoding_keeps_a_tenth_of_the_time_after_its_burst() {
    let step = Duration::from_millis(10);
    let computed = |lane, steps| {
        let mut pace = Pace::default();
        let computes = |_: &usize| {
            let pauses = pace.must_pause(lane);
            if pauses {
                pace.rest(step)
            } else {
                pace.charge(step)
            }
            !pauses
        };
        (0..steps).filter(computes).count()
    };
    assert_eq!([Lane::Image, Lane::Query, Lane::Bulk].map(|lane| computed(lane, 100)), [100, 100, 10]);
    assert_eq!([Lane::Image, Lane::Query, Lane::Bulk].map(|lane| computed(lane, 1100)), [1100, 200, 110]);
}
