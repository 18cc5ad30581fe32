//! Compares losses, gradients and routing with PyTorch, and between the fused and generic implementations.

use std::{fs, path::Path};

use coel_adapters::BaseModel;
use coel_weights::{config::Scoring, memory::WeightBytes, slices::Precision, tensors::Tensors};

use super::support::{ALL, CPU, INPUTS, Step, Tiny, families, matrices, relative_error, sequences, step};
use crate::{Device, Keep, Label, Target, pack, passes::Adapter};

fn read(path: &Path) -> Tensors {
    Tensors::parse(WeightBytes::map(path).unwrap(), "reference").unwrap()
}

fn token_rows(reference: &Tensors, name: &str) -> Vec<Vec<u32>> {
    let (shape, tokens) = reference.integers(name).unwrap();
    tokens.chunks(shape[1]).map(|row| row.iter().map(|token| *token as u32).collect()).collect()
}

/// Checks the losses, the whole gradient, and each matrix separately, so that large matrices cannot mask an error in a
/// small one.
#[track_caller]
fn assert_matches(found: &Step, losses: &[f32], mut gradients: &[f32], tolerance: f64, what: &str) {
    let whole = relative_error(&matrices(&found.gradients).collect::<Vec<_>>().concat(), gradients);
    let each =
        matrices(&found.gradients).map(|found| relative_error(found, gradients.split_off(..found.len()).unwrap()));
    let (worst, loss) = (each.max_by(f64::total_cmp).unwrap(), relative_error(&found.losses, losses));
    println!("{what}: losses {loss:.1e}, gradient {whole:.1e}, worst matrix {worst:.1e}");
    // These models need wider tolerances, since even PyTorch's f32 differs from its f64: by 7e-4 in one matrix of
    // DeepSeek-V3 whose gradient nearly cancels, and by up to 6e-5 in the matrices of the other two.
    let [of_whole, of_each] = match what.split(',').next() {
        Some("deepseek-v3") => [1.0, 500.0],
        Some("qwen3_5-moe" | "qwen4-exp") => [10.0, 100.0],
        _ => [1.0, 10.0],
    };
    assert!(
        loss < 1e-5 && whole < of_whole * tolerance && worst < of_each * tolerance,
        "{what}: {loss:e}, {whole:e}, {worst:e}"
    );
}

#[test]
fn gradients_are_those_of_pytorch() {
    let reference = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/gradients.safetensors"));
    let names: Vec<_> = reference.iter().filter_map(|(name, _)| name.strip_suffix(".losses")).collect();
    assert_eq!(names.len(), 27);
    for family in names {
        let tiny = Tiny::open(family, Precision::Exact);
        let [losses, gradients] =
            ["losses", "gradients"].map(|kind| reference.floats(&format!("{family}.{kind}")).unwrap().1);
        for (kind, mut model) in [("fused", tiny.on(CPU)), ("generic", tiny.generic())] {
            let found =
                step(&tiny, &mut model, &[tiny.layers()], &token_rows(&reference, "tokens"), &tiny.adapter(1), ALL);
            assert_matches(&found, &losses, &gradients, 1e-5, &format!("{family}, {kind}"));
        }
    }
}

#[test]
fn every_family_has_the_losses_and_routes_of_transformers() {
    for folder in fs::read_dir(families()).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        let (family, reference) =
            (folder.file_name().unwrap().to_str().unwrap(), read(&folder.join("reference.safetensors")));
        let (tiny, tokens) = (Tiny::open(family, Precision::Exact), token_rows(&reference, "input_ids").remove(0));
        if !crate::model::can_train(&tiny.spec) {
            continue;
        }
        let (mut model, packed) = (tiny.on(CPU), pack(&[&tokens]));
        let input = tiny.input(tiny.layers(), &packed, &model.embed(&tokens).unwrap());
        let forward = model.forward(tiny.layers(), &packed.batch, input, &Adapter::new(), Keep::Nothing).unwrap();
        assert!(forward.tape.is_none());

        let targets: Vec<_> =
            (0..tokens.len()).map(|row| Target { row, weight: 1.0, label: Label::Token(row as u32) }).collect();
        let (shape, logits) = reference.floats("logits").unwrap();
        let entropy =
            |(row, logits): (usize, &[f32])| logits.iter().map(|logit| logit.exp()).sum::<f32>().ln() - logits[row];
        let expected: Vec<_> = logits.chunks(shape[2]).enumerate().take(tokens.len()).map(entropy).collect();
        let loss = model.loss(&forward.output, &targets, false).unwrap();
        assert!(relative_error(&loss.losses, &expected) < 1e-5 && loss.gradient.is_empty(), "{family}");

        let routes = reference.integers("routes").map(|(_, routes)| routes).unwrap_or_default();
        let mut routes = &routes[..];
        for (layer, routing) in tiny.spec.layers().iter().zip(&forward.routing) {
            let Some(experts) = layer.experts() else {
                assert_eq!(*routing, Default::default());
                continue;
            };
            let chosen = routes.split_off(..tokens.len() * experts.router.top_k).unwrap();
            let counts = (0..experts.count as i64)
                .map(|expert| chosen.iter().filter(|chosen| **chosen == expert).count() as u64);
            assert_eq!(routing.rows, counts.collect::<Vec<_>>(), "{family}");
            let mean = routing.mass.iter().sum::<f64>() / tokens.len() as f64 / f64::from(experts.router.scale);
            if experts.router.expert_scales || (!experts.router.normalize && experts.router.scoring != Scoring::Softmax)
            {
                continue;
            }
            assert!(
                if experts.router.normalize { (mean - 1.0).abs() < 1e-5 } else { mean > 0.2 && mean < 0.999 },
                "{family}: {mean}"
            );
        }
    }
}

#[test]
fn both_implementations_agree_on_slices_and_long_sequences() {
    // Sequences cross the blocks of both kinds of attention, with and without a window.
    for (family, precision, lengths) in [
        ("qwen2-moe-windows", Precision::Q4, [60, 9, 70]),
        ("granite-moe", Precision::Q8, [120, 110, 100]),
        ("gpt-oss", Precision::Q8, [60, 9, 20]),
        ("deepseek-v4", Precision::Q8, [60, 9, 20]),
        ("nemotron-h-latent", Precision::Q8, [40, 9, 20]),
        ("glm-moe-dsa", Precision::Q4, [60, 9, 20]),
        ("qwen4-exp", Precision::Q4, [60, 9, 20]),
    ] {
        let (tiny, sequences) = (Tiny::open(family, precision), sequences(&lengths, 5));
        let [fused, generic] = [tiny.on(CPU), tiny.generic()]
            .map(|mut model| step(&tiny, &mut model, &[tiny.layers()], &sequences, &tiny.adapter(4), INPUTS));
        assert_matches(
            &fused,
            &generic.losses,
            &matrices(&generic.gradients).collect::<Vec<_>>().concat(),
            1e-4,
            family,
        );
    }
}

#[test]
fn bits_do_not_depend_on_threads_ranges_or_checkpointing() {
    let (tiny, sequences) = (Tiny::open("qwen2-moe-windows", Precision::Exact), sequences(&[60, 30], 3));
    // Layers without updates: the first needs no backward pass, and the third passes the gradient on.
    let mut adapter = tiny.adapter(2);
    adapter.retain(|layer, _| layer % 2 == 1);
    let expected =
        step(&tiny, &mut tiny.on(Device::Cpu { threads: 1 }), &[tiny.layers()], &sequences, &adapter, INPUTS);
    assert!(expected.gradients.values().all(|layer| layer.query.as_ref().is_some_and(|query| !query.is_zero())));
    for (ranges, keep) in [
        (vec![tiny.layers()], ALL),
        (vec![0..1, 1..4], Keep::Tape { activations: 1 }),
        (vec![0..2, 2..2, 2..4], INPUTS),
    ] {
        assert!(
            step(&tiny, &mut tiny.on(CPU), &ranges, &sequences, &adapter, keep) == expected,
            "{ranges:?}, {keep:?}"
        );
    }
}

#[test]
fn a_shared_selection_survives_recomputation_and_cannot_be_cut() {
    let (tiny, sequences) = (Tiny::open("glm-moe-dsa", Precision::Exact), sequences(&[20, 14], 9));
    let (mut model, adapter) = (tiny.on(CPU), tiny.adapter(1));
    let expected = step(&tiny, &mut model, &[tiny.layers()], &sequences, &adapter, ALL);
    assert!(step(&tiny, &mut model, &[0..1, 1..4], &sequences, &adapter, INPUTS) == expected);

    let input = model.embed(&[1]).unwrap();
    let error = model.forward(2..4, &pack(&[[1]]).batch, input, &adapter, ALL).err().unwrap();
    assert!(error.to_string().contains("cannot start at layer 2"), "{error}");
}

#[test]
fn long_sequences_have_the_gradients_of_pytorch() {
    // The sequences span several delta-rule checkpoints and attention blocks. Each layer is its own range, and is
    // recomputed in the backward pass.
    let reference = read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/long_gradients.safetensors"));
    for family in ["deepseek-v4", "glm5-next", "nemotron-h", "qwen4-exp"] {
        let tiny = Tiny::open(family, Precision::Exact);
        let [losses, gradients] =
            ["losses", "gradients"].map(|kind| reference.floats(&format!("{family}.{kind}")).unwrap().1);
        let ranges: Vec<_> = tiny.layers().map(|layer| layer..layer + 1).collect();
        let found =
            step(&tiny, &mut tiny.on(CPU), &ranges, &token_rows(&reference, "tokens"), &tiny.adapter(1), INPUTS);
        assert_matches(&found, &losses, &gradients, 1e-5, family);
    }
}

#[test]
fn gguf_and_safetensors_give_the_same_gradients() {
    for family in [
        "deepseek-v3",
        "gemma4",
        "glm-moe-dsa",
        "glm5-next",
        "kimi-k25",
        "llama-3",
        "nemotron-h",
        "qwen3-next",
        "qwen3_5-moe",
        "qwen4-exp",
        "../quantized/gpt-oss-mxfp4",
        "../quantized/deepseek-v4-fp4",
    ] {
        let file = format!("../gguf/{}.gguf", family.trim_start_matches("../quantized/"));
        let both = [family, &file].map(|path| Tiny::open(path, Precision::Exact));
        BaseModel::of(&both[0].spec).check(&both[1].spec).unwrap();
        let [expected, found] = both
            .map(|tiny| step(&tiny, &mut tiny.on(CPU), &[tiny.layers()], &sequences(&[6], 0), &tiny.adapter(1), ALL));
        assert_matches(
            &found,
            &expected.losses,
            &matrices(&expected.gradients).collect::<Vec<_>>().concat(),
            1e-5,
            family,
        );
    }
}
