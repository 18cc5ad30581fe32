use safetensors::{Dtype, tensor::TensorView};
use serde_json::{Value, json};

use super::*;
use crate::{error::LoadError, layer_weights::LayerWeights, tensors::Tensors};

/// A model of three layers with hidden size 8, two query heads and one KV head.
fn small(family: Family, changes: Value) -> ModelSpec {
    let mut keys = json!({"architectures": [family.name()], "vocab_size": 5, "hidden_size": 8, "intermediate_size": 6,
        "num_hidden_layers": 3, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 4, "num_experts": 3,
        "num_experts_per_tok": 2, "moe_intermediate_size": 2, "shared_expert_intermediate_size": 7});
    keys.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    ModelSpec::parse(&keys.to_string()).unwrap()
}

/// F32 tensors, each filled with its index.
fn filled(specs: &[TensorSpec]) -> Tensors {
    let fill = |(index, spec): (usize, &TensorSpec)| (index as f32).to_le_bytes().repeat(spec.shape.iter().product());
    let data: Vec<Vec<u8>> = specs.iter().enumerate().map(fill).collect();
    let views = specs
        .iter()
        .zip(&data)
        .map(|(spec, bytes)| (spec.name.clone(), TensorView::new(Dtype::F32, spec.shape.clone(), bytes).unwrap()));
    Tensors::parse(safetensors::serialize(views, None).unwrap().into(), "test").unwrap()
}

#[test]
fn layer_tensor_order_is_pinned() {
    let names = |family, changes| {
        let tensors = layer_tensors(&small(family, changes), 1);
        let short =
            |(_, tensor): &(Role, TensorSpec)| tensor.name.replace("model.layers.1.", "").replace("self_attn.", "");
        tensors.iter().map(short).collect::<Vec<_>>().join(" ").replace(".weight", "")
    };
    assert_eq!(
        names(Family::Olmoe, json!({"attention_bias": true})),
        "input_layernorm post_attention_layernorm o_proj o_proj.bias q_proj q_proj.bias k_proj k_proj.bias v_proj \
         v_proj.bias q_norm k_norm mlp.gate"
    );
    assert_eq!(
        names(Family::Qwen2Moe, json!({"qkv_bias": false})),
        "input_layernorm post_attention_layernorm o_proj q_proj k_proj v_proj mlp.gate mlp.shared_expert.gate_proj \
         mlp.shared_expert.up_proj mlp.shared_expert.down_proj mlp.shared_expert_gate"
    );
    assert_eq!(
        names(Family::Llama, json!({})),
        "input_layernorm post_attention_layernorm o_proj q_proj k_proj v_proj mlp.gate_proj mlp.up_proj mlp.down_proj"
    );
}

#[test]
fn the_layers_of_a_plain_family_are_plain() {
    use Family::{GraniteMoe, Llama, Mixtral, Olmoe, Qwen2, Qwen2Moe, Qwen3, Qwen3Moe};
    for family in [Qwen2Moe, Qwen3Moe, Mixtral, Olmoe, GraniteMoe, Llama, Qwen2, Qwen3] {
        for changes in [json!({}), json!({"attention_bias": true, "mlp_only_layers": [1], "tie_word_embeddings": true})]
        {
            let spec = small(family, changes);
            assert!(spec.layers().iter().all(LayerSpec::is_plain), "{family:?}");
        }
    }
}

#[test]
fn a_range_includes_embeddings_and_head_only_at_the_ends() {
    let parts = |tied: bool, layers| {
        let tensors = range_tensors(&small(Family::Llama, json!({"tie_word_embeddings": tied})), layers);
        let mut parts: Vec<String> = tensors
            .iter()
            .map(|tensor| tensor.name.trim_start_matches("model.").trim_start_matches("layers."))
            .map(|name| name.split('.').next().unwrap().to_owned())
            .collect();
        parts.dedup();
        parts.join(" ")
    };
    assert_eq!(parts(false, 0..1), "embed_tokens 0");
    assert_eq!(parts(true, 1..2), "1");
    assert_eq!(parts(false, 1..3), "1 2 norm lm_head");
    assert_eq!(parts(true, 2..3), "embed_tokens 2 norm");
    assert_eq!(parts(true, 0..3), "embed_tokens 0 1 2 norm");
}

#[test]
fn layer_weights_are_found_by_role_and_checked() {
    let spec = small(Family::Qwen2, json!({}));
    let mut specs = trunk_tensors(&spec);
    let index = specs.iter().position(|tensor| tensor.name == "model.layers.1.self_attn.k_proj.bias").unwrap();
    let weights = LayerWeights::read(&spec, 1, &filled(&specs)).unwrap();
    assert_eq!(weights.vector(Role::KeyBias), Some(vec![index as f32; 4]));
    assert_eq!(weights.matrix(Role::Down).map(|down| (down.rows(), down.cols())), Some((8, 6)));
    assert!(weights.vector(Role::OutputBias).is_none() && weights.matrix(Role::Router).is_none());

    specs[index].shape = vec![5];
    let error = LayerWeights::read(&spec, 1, &filled(&specs)).unwrap_err();
    assert!(matches!(&error, LoadError::Shape { tensor, .. } if *tensor == specs[index].name), "{error}");
    let removed = specs.remove(index);
    let error = LayerWeights::read(&spec, 1, &filled(&specs)).unwrap_err();
    assert!(matches!(&error, LoadError::Missing { tensor, .. } if *tensor == removed.name), "{error}");
}
