//! Gradient accumulation, cancellation and invalid arguments.

use std::{assert_matches, sync::mpsc};

use coel_adapters::Lora;
use coel_weights::slices::Precision;

use super::support::{ALL, CPU, INPUTS, Tiny, matrices};
use crate::{Batch, Device, Error, Keep, Label, Model, Part, Segment, Target, pack, passes::Adapter};

const WIDTH: usize = 64;

fn batch(rows: usize) -> Batch {
    Batch { segments: vec![Segment { after: None, rows }] }
}

fn rows(count: usize) -> Vec<f32> {
    (0..count * WIDTH).map(|index| (index as f32).sin()).collect()
}

#[track_caller]
fn refused<T>(result: Result<T, Error>, message: &str) {
    let error = result.err().expect("an error").to_string();
    assert!(error.contains(message), "{error}");
}

#[test]
fn gradients_accumulate_and_match_the_adapters_shape() {
    let tiny = Tiny::open("mixtral", Precision::Exact);
    let (mut model, adapter, mut gradients) = (tiny.on(CPU), tiny.adapter(1), Adapter::new());
    let [once, twice] = [(); 2].map(|()| {
        // One row leaves most experts unused.
        let tape = model.forward(1..2, &batch(1), rows(1), &adapter, ALL).unwrap().tape.unwrap();
        assert_eq!(model.backward(tape, rows(1), &adapter, &mut gradients).unwrap().len(), WIDTH);
        matrices(&gradients).collect::<Vec<_>>().concat()
    });
    assert_eq!((gradients.len(), gradients[&1].zeros_like()), (1, adapter[&1].zeros_like()));
    assert!(once.iter().any(|value| *value != 0.0) && once.iter().map(|value| 2.0 * value).eq(twice));
}

#[test]
fn the_source_is_asked_before_every_layer_and_can_cancel() {
    let (tiny, (asked, parts)) = (Tiny::open("mixtral", Precision::Exact), mpsc::channel());
    let (mut inner, mut calls, adapter) = (tiny.source(), 0, tiny.adapter(1));
    let source = move |part| {
        asked.send(part).unwrap();
        calls += 1;
        if calls == 4 { Err("cancelled".into()) } else { inner(part) }
    };
    let mut model = Model::open(&tiny.spec, CPU, Box::new(source)).unwrap();
    let tape = model.forward(0..2, &batch(3), rows(3), &adapter, ALL).unwrap().tape.unwrap();
    let result = model.backward(tape, rows(3), &adapter, &mut Adapter::new());
    assert_matches!(result, Err(Error::Source(why)) if why == "cancelled");
    assert_eq!(parts.try_iter().collect::<Vec<_>>(), [0, 1, 1, 0].map(Part::Layer));
    model.forward(0..2, &batch(3), rows(3), &adapter, ALL).unwrap();
}

#[test]
fn arguments_that_do_not_fit_are_refused() {
    let tiny = Tiny::open("mixtral", Precision::Exact);
    let (mut model, adapter, none) = (tiny.on(CPU), tiny.adapter(1), Adapter::new());
    refused(model.embed(&[320]), "token 320 is outside");
    refused(model.forward(1..3, &batch(1), rows(1), &none, ALL), "layers 0..2, not 1..3");
    refused(model.forward(0..1, &batch(usize::MAX), rows(1), &none, ALL), "the input has 64 values");
    refused(model.forward(0..1, &batch(0), rows(0), &none, ALL), "no rows");
    let mut wrong = adapter.clone();
    wrong.get_mut(&0).unwrap().key = Some(Lora::new(1, 1.0, rows(1), rows(1)).unwrap());
    refused(model.forward(0..1, &batch(1), rows(1), &wrong, ALL), "k_proj");

    let target = |row, label| [Target { row, weight: 1.0, label }];
    refused(model.loss(&rows(2), &target(2, Label::Token(0)), true), "names row 2");
    refused(model.loss(&rows(2), &target(0, Label::Token(320)), true), "token 320 is outside");
    refused(model.loss(&rows(2), &target(0, Label::Hidden(&[1.0])), true), "the label has 1 values");
    assert_eq!(model.loss(&rows(2), &[], true).unwrap().gradient, [0.0; 2 * WIDTH]);

    let other = tiny.adapter(3);
    for (gradient, used, mut sums, message) in [
        (rows(3), &adapter, Adapter::new(), "the gradient has 192 values"),
        (rows(2), &adapter, other.clone(), "does not have the adapter's shape"),
        (rows(2), &other, Adapter::new(), "the adapter changed"),
    ] {
        let tape = model.forward(0..1, &batch(2), rows(2), &adapter, ALL).unwrap().tape.unwrap();
        refused(model.backward(tape, gradient, used, &mut sums), message);
    }

    let mut empty = Model::open(&tiny.spec, CPU, Box::new(|_| Ok(Default::default()))).unwrap();
    refused(empty.forward(0..1, &batch(1), rows(1), &none, ALL), "model.layers.0");
    refused(Model::open(&tiny.spec, Device::Cuda(999), tiny.source()), "cannot train on CUDA device 999");
}

#[test]
fn values_that_are_not_finite_reach_the_loss() {
    let tiny = Tiny::open("mixtral", Precision::Exact);
    let (mut model, adapter) = (tiny.on(CPU), tiny.adapter(1));
    let forward = model.forward(0..2, &batch(2), vec![f32::NAN; 2 * WIDTH], &adapter, INPUTS).unwrap();
    let loss = model.loss(&forward.output, &[Target { row: 1, weight: 1.0, label: Label::Token(0) }], true).unwrap();
    assert!(loss.losses[0].is_nan());
    model.backward(forward.tape.unwrap(), loss.gradient, &adapter, &mut Adapter::new()).unwrap();
}

#[test]
fn lookups_are_checked() {
    let (tiny, packed) = (Tiny::open("deepseek-v4", Precision::Exact), pack(&[[5, 6]]));
    let mut model = tiny.on(CPU);
    let rows = model.embed(&packed.tokens).unwrap();
    let input = tiny.input(0..1, &packed, &rows);
    let mut refusal =
        |input| model.forward(0..1, &packed.batch, input, &Adapter::new(), Keep::Nothing).err().unwrap().to_string();
    assert!(refusal(rows).contains("not 2 rows"));
    let start = &input[..input.len() - 1];
    for expert in [4.0, -1.0, 0.5, f32::NAN] {
        assert!(refusal([start, &[expert]].concat()).contains("2 experts of the 4"), "{expert}");
    }
    for (layer, tokens, cause) in [(9, &[5, 6][..], "no layer 9"), (0, &[5], "2 rows"), (0, &[5, 999], "token 999")] {
        let error = crate::look_up(&tiny.spec, layer, &tiny.tensors, &packed.batch, tokens).unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}
