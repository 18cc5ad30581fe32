//! The decoder against the results that transformers computed from each family's tiny checkpoint.

use std::{env, fs, path::Path};

use burn::{
    backend::Flex,
    tensor::{Tensor, TensorData},
};
use coel_burn::Decoder;
use coel_kernels::kv::{KvPrecision, Span};
use coel_weights::{checkpoint::Checkpoint, memory::WeightBytes, tensors::Tensors};

use crate::support::{Model, assert_close, cache_shape, embeddings, executors, families};

fn open(folder: &Path) -> (Checkpoint, Tensors) {
    let reference = WeightBytes::map(&folder.join("reference.safetensors")).unwrap();
    (Checkpoint::open(folder).unwrap(), Tensors::parse(reference, "reference").unwrap())
}

#[test]
fn logits_and_greedy_tokens_are_those_of_transformers() {
    let folders: Vec<_> =
        fs::read_dir(families()).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect();
    assert!(folders.len() >= 14);
    let folders = env::var_os("COEL_FAMILY").map_or(folders, |name| vec![families().join(name)]);
    for mut kernels in executors() {
        for folder in &folders {
            let (what, (checkpoint, reference)) =
                (format!("{} on {}", folder.display(), kernels.class()), open(folder));
            let ((shape, logits), (greedy_shape, greedy)) =
                (reference.floats("logits").unwrap(), reference.integers("greedy").unwrap());
            let (prompt, vocab, length) = (shape[1], shape[2], greedy_shape[1]);
            // Rounding errors accumulate in recurrent state, which transformers computes in another order.
            let is_recurrent = checkpoint.spec().layers().iter().any(|layer| layer.delta_net().is_some());
            let tolerance = if is_recurrent { 1e-4 } else { 1e-5 };
            let mut model =
                Model::load(&mut *kernels, checkpoint.spec(), checkpoint.tensors().clone(), length, KvPrecision::F32);
            for (tokens, expected) in greedy.chunks(length).zip(logits.chunks(prompt * vocab)) {
                let mut found =
                    [model.advance(&tokens[..5], 0, 5), model.advance(&tokens[5..prompt], 5, prompt - 5)].concat();
                assert_close(&found, expected, tolerance, &what);
                for position in prompt..length {
                    let last = &found[found.len() - vocab..];
                    let best = (0..vocab).max_by(|a, b| last[*a].total_cmp(&last[*b])).unwrap();
                    assert_eq!(best as i64, tokens[position], "{what}, position {position}");
                    found = model.advance(&tokens[position..=position], position, 1);
                }
            }
        }
    }
}

#[test]
fn a_bare_decoder_refuses_layers_that_need_an_engine() {
    let (checkpoint, _) = open(&families().join("deepseek-v4"));
    let loaded = Decoder::<Flex>::load(Default::default(), checkpoint.spec(), 0..3, checkpoint.tensors());
    let message = loaded.err().unwrap().to_string();
    assert!(message.contains("DeepseekV4") && message.contains("an engine"), "{message}");
}

#[test]
fn a_dense_model_runs_on_burn_tensors_alone() {
    let (checkpoint, reference) = open(&families().join("llama"));
    let (spec, tensors) = (checkpoint.spec(), checkpoint.tensors());
    let (shape, tokens) = reference.integers("input_ids").unwrap();
    let (rows, layers) = (shape[1], 0..spec.layers().len());

    let decoder = Decoder::<Flex>::load(Default::default(), spec, layers.clone(), tensors).unwrap();
    let shape = cache_shape(spec, rows, KvPrecision::F32);
    let (mut cache, pages): (_, Vec<_>) = (decoder.cache(shape), (0..shape.pages as u32).collect());
    let input = TensorData::new(embeddings(spec, tensors, &tokens[..rows]), [rows, spec.hidden_size()]);
    let mut stream = decoder.embed(Tensor::from_data(input, &Default::default()));
    for layer in layers {
        let [residual, normed] =
            decoder.mix(layer, stream, &mut cache, layer, &[Span { rows, past: 0, pages: &pages }]);
        stream = decoder.feed_forward(layer, residual, normed, None);
    }
    let logits: Vec<f32> = decoder.logits(stream).into_data().into_vec().unwrap();
    assert_close(&logits, &reference.floats("logits").unwrap().1[..rows * spec.vocab_size()], 1e-5, "llama");
}
