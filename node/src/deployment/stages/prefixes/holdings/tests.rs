use super::*;

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const MB: u64 = 1_000_000;

/// A disk with two runs of 512 tokens, and resume points at `points`. Each file has 1 MB per layer. A run's id is its
/// start, and a point's id is its position plus 1.
fn disk(layers: Range<u16>, points: &[usize]) -> Holdings {
    let file = |tokens: Range<usize>| Stored {
        id: tokens.start as u64 + u64::from(tokens.is_empty()),
        layers: layers.clone(),
        tokens,
        needs_state: !points.is_empty(),
        bytes: layers.len() as u64 * MB,
    };
    let all = [0..512, 512..1024].into_iter().chain(points.iter().map(|&at| at..at));
    Holdings { memory: Vec::new(), disk: all.map(file).collect() }
}

/// A prompt of 1,100 tokens, and the stages of A and B, which prefill 100 tokens a second.
fn located(layers: [Range<u16>; 2], holdings: [Holdings; 2]) -> Located {
    let stages = [A, B].into_iter().zip(layers).map(|(node, layers)| {
        let mut stage = Candidate::new(Slot::new(node, 0), layers, 4096);
        (stage.prefill, stage.class) = (Duration::from_millis(10), "cpu-avx2".into());
        stage
    });
    let nodes = [A, B].into_iter().zip(holdings).collect();
    Located { topology: Topology::new(0, 8, stages.collect()), tokens: 1100, nodes }
}

fn copied(located: &Located, node: NodeId, bytes_s: u64) -> Vec<(u64, Range<u16>)> {
    let transfer = located.transfer(Slot::new(node, 0), |_, bytes| Duration::from_millis(1000 * bytes / bytes_s));
    transfer.into_iter().flat_map(|it| it.pieces).map(|piece| (piece.id, piece.layers)).collect()
}

fn held(located: &Located) -> Vec<usize> {
    located.held().into_values().collect()
}

#[test]
fn a_stage_holds_what_all_of_its_layers_can_continue_from() {
    let mut located = located([0..8, 0..8], [disk(0..8, &[256, 768]), disk(0..7, &[])]);
    assert_eq!(held(&located), [768, 0]);
    located.nodes.get_mut(&A).unwrap().disk.remove(1);
    assert_eq!(held(&located), [256, 0], "a point needs all pages before it");
    assert!(located.at_stake(0..8).is_some());
    located.nodes.get_mut(&B).unwrap().memory.push((0..8, 1024));
    assert_eq!((held(&located), located.at_stake(0..8)), (vec![256, 1024], None));
    assert_eq!([A, B].map(|node| located.ahead_of(node).len()), [1, 0]);
    located.topology.stages[1].prefill *= 12;
    assert!(located.ahead_of(A).is_empty(), "76 tokens on B take longer than 844 on A");
}

#[test]
fn only_moved_layers_are_copied_and_only_if_that_is_faster() {
    let located = located([0..2, 2..8], [disk(0..4, &[]), disk(4..8, &[])]);
    assert_eq!(copied(&located, A, MB), []);
    assert_eq!(copied(&located, B, MB / 2), [(0, 2..4), (512, 2..4)], "8 s instead of 10 s");
    assert_eq!(copied(&located, B, MB / 3), []);
}

#[test]
fn both_sides_of_a_new_boundary_aim_at_the_same_point() {
    let swapped = located([4..8, 0..4], [disk(0..4, &[512, 1024]), disk(4..8, &[512, 768])]);
    assert_eq!(copied(&swapped, A, 10 * MB), [(0, 4..8), (513, 4..8)]);
    assert_eq!(copied(&swapped, B, 10 * MB), [(0, 0..4), (513, 0..4)]);
    let incomplete = located([4..8, 0..4], [disk(0..4, &[]), Holdings::default()]);
    assert_eq!(copied(&incomplete, B, 10 * MB), []);
}

#[test]
fn stages_that_become_complete_copies_share_files_within_a_kernel_class() {
    let mut located = located([0..8, 0..8], [disk(0..4, &[]), disk(4..8, &[])]);
    located.topology.stages[1].class = "cpu-neon".into();
    assert_eq!(copied(&located, A, 10 * MB), [(0, 4..8), (512, 4..8)]);
    located.topology.stages[1].class = "cuda".into();
    assert_eq!(copied(&located, A, 10 * MB), []);
}

#[test]
fn layers_with_full_attention_need_no_point_although_their_former_stage_did() {
    let mut later = disk(4..8, &[]);
    later.disk.push(Stored { id: 9, layers: 0..8, tokens: 0..512, needs_state: true, bytes: 8 * MB });
    let located = located([0..8, 0..8], [disk(0..4, &[1024]), later]);
    assert_eq!(copied(&located, B, 10 * MB), [(512, 0..4), (1025, 0..4)]);
}

#[test]
fn a_copy_is_judged_by_its_own_speed_after_a_second() {
    let overruns = |done, ms| will_overrun(done, 100, Duration::from_millis(ms), Duration::from_secs(10));
    assert_eq!([overruns(1, 900), overruns(19, 2000), overruns(21, 2000)], [false, true, false]);
}

#[test]
fn a_new_chat_copies_the_point_of_its_system_prompt_although_the_pages_are_in_memory() {
    let mut moved = disk(0..8, &[1024]);
    moved.disk.pop();
    moved.memory.push((0..8, 1024));
    let mut located = located([0..8, 0..8], [moved, disk(0..8, &[1024])]);
    located.discount_memory(A);
    assert_eq!(copied(&located, A, 10 * MB), [(1025, 0..8)]);
}
