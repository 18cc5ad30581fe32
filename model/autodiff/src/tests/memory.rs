//! Counts the allocations of the passes, over all threads of a dedicated process.

#[path = "../../../tests/support/allocator.rs"]
mod allocator;

use std::{env, process::Command};

use coel_weights::slices::Precision;

use self::allocator::{measure, size_of_dropped};
use super::support::{ALL, CPU, INPUTS, Tiny, sequences};
use crate::{Device, Keep, Label, Memory, Model, Part, Target, memory::lent_bytes, pack, passes::Adapter};

/// Checks one batch against the estimate for `device`. `weights` is the number of weight bytes that the model copies
/// for one part.
fn check(tiny: &Tiny, model: &mut Model, device: Device, weights: u64, lengths: &[usize], rank: usize) {
    let (packed, adapter, layers) = (pack(&sequences(lengths, 1)), tiny.adapter(rank - 1), tiny.layers().len());
    let (rows, longest) = (packed.batch.rows(), packed.batch.longest().unwrap());
    let memory = Memory::estimate(&tiny.spec, device, rows, longest, rank);
    let within = |what: &str, used: u64, bound: u64| {
        let report = format!("{:?} on {device:?}, {rows} rows, {what}: {used} of {bound} bytes", tiny.spec.family());
        println!("{report}");
        assert!(used <= bound, "{report}");
    };
    let hidden = model.embed(&packed.tokens).unwrap();
    let input = tiny.input(tiny.layers(), &packed, &hidden);
    let mut gradients: Adapter = adapter.iter().map(|(layer, updates)| (*layer, updates.zeros_like())).collect();
    for (keep, kept) in [(INPUTS, 0), (ALL, layers)] {
        let ((), [_, peak]) = measure(|| {
            let forward = model.forward(tiny.layers(), &packed.batch, input.clone(), &adapter, keep).unwrap();
            model.backward(forward.tape.unwrap(), forward.output, &adapter, &mut gradients).unwrap();
        });
        within(&format!("keeping {kept}"), peak, memory.total(layers, kept) + weights);
    }

    // The pass itself retains more than the tape: a thread allocates its scratch whenever it gets its first matmul.
    let tape = model.forward(tiny.layers(), &packed.batch, input.clone(), &adapter, ALL).unwrap().tape;
    let held = size_of_dropped(tape);
    assert!(held >= size_of_val(&hidden[..]) as u64, "a tape of {held} bytes cannot hold its input");
    within("the tape", held, layers as u64 * (memory.input + memory.activations));

    let label = Label::Hidden(&hidden[..hidden.len() / rows]);
    let targets: Vec<_> = (0..2 * rows).map(|row| Target { row: row / 2, weight: 1.0, label }).collect();
    within("the head", measure(|| model.loss(&hidden, &targets, true).unwrap()).1[1], memory.head + weights);
}

/// Graphs must not stay in burn's table, whether or not they have had a backward pass.
fn check_leaks(tiny: &Tiny, passes: usize) {
    // A second thread would allocate its scratch at an unpredictable time.
    let (mut model, packed) = (tiny.on(Device::Cpu { threads: 1 }), pack(&sequences(&[2], 0)));
    let (adapter, input) = (tiny.adapter(1), tiny.input(tiny.layers(), &packed, &model.embed(&packed.tokens).unwrap()));
    for (keep, backward) in [(ALL, true), (ALL, false), (Keep::Nothing, false)] {
        let mut pass = |_| {
            let forward = model.forward(tiny.layers(), &packed.batch, input.clone(), &adapter, keep).unwrap();
            if let (Some(tape), true) = (forward.tape, backward) {
                model.backward(tape, forward.output, &adapter, &mut Adapter::new()).unwrap();
            }
        };
        (0..5).for_each(&mut pass);
        let ((), [left, _]) = measure(|| (0..passes).for_each(pass));
        assert!(left < 64 << 10, "{left} bytes are left after passes with {keep:?}, backward: {backward}");
    }
}

#[test]
fn passes_stay_within_the_estimate() {
    const ALONE: &str = "COEL_TEST_ALONE";
    if env::var_os(ALONE).is_none() {
        let arguments = ["--exact", "tests::memory::passes_stay_within_the_estimate"];
        let output = Command::new(env::current_exe().unwrap()).args(arguments).env(ALONE, "1").output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("ok. 1 passed"), "{report}");
        return;
    }
    check_leaks(&Tiny::open("qwen2-moe-normed", Precision::Exact), 200);
    // Its pools and its indexer leave branches of the graph that the output does not depend on.
    check_leaks(&Tiny::open("deepseek-v4", Precision::Exact), 20);
    for family in [
        "deepseek-v3",
        "deepseek-v4",
        "gemma4",
        "glm-moe-dsa",
        "glm5-next",
        "gpt-oss",
        "granite-moe",
        "nemotron-h-latent",
        "qwen3_5",
        "qwen4-exp",
    ] {
        let tiny = Tiny::open(family, Precision::Exact);
        let stored = tiny.layers().map(|layer| tiny.source()(Part::Layer(layer)).unwrap().data_bytes()).max().unwrap();
        let lent = lent_bytes(&tiny.spec, stored);
        for (device, lengths, rank) in [(CPU, &[200, 100][..], 2), (Device::Cpu { threads: 1 }, &[2], 64)] {
            check(&tiny, &mut tiny.on(device), device, lent - stored, lengths, rank);
        }
        check(&tiny, &mut tiny.on_flex(), Device::Cuda(0), lent, &[140], 4);
    }
    for family in ["qwen2-moe-normed", "olmoe-clipped", "qwen3"] {
        let tiny = Tiny::open(family, Precision::Q8);
        let mut model = tiny.on(CPU);
        for (lengths, rank) in [(&[100; 12][..], 4), (&[600], 2), (&[2], 64)] {
            check(&tiny, &mut model, CPU, 0, lengths, rank);
        }
        let weights = [Part::Layer(0), Part::Head].map(|part| tiny.source()(part).unwrap().data_bytes());
        check(&tiny, &mut tiny.on_flex(), Device::Cuda(0), weights[0].max(weights[1]), &[280], 4);
    }
}

#[test]
fn the_fastest_tape_within_a_budget_is_chosen() {
    let memory = Memory { layer: 100, input: 1, activations: 10, head: 0 };
    let kept = [103, 104, 129, 1000].map(|budget| memory.keep(4, budget));
    assert_eq!(kept, [None, Some(0), Some(2), Some(4)].map(|kept| kept.map(|activations| Keep::Tape { activations })));
    let huge = Memory::estimate(&Tiny::open("qwen3", Precision::Exact).spec, CPU, usize::MAX, usize::MAX, usize::MAX);
    assert_eq!(huge.keep(2, u64::MAX - 1), None);
}
