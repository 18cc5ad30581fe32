use serde_json::{Value, json};

use super::*;

fn sample() -> Value {
    json!({
        "architectures": ["Qwen2MoeForCausalLM"], "vocab_size": 64, "hidden_size": 32,
        "num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2,
        "max_position_embeddings": 128, "rms_norm_eps": 1e-6,
        "rope_parameters": {"rope_theta": 10000.0, "rope_type": "default"}, "num_experts": 4,
        "num_experts_per_tok": 2, "moe_intermediate_size": 16, "shared_expert_intermediate_size": 24,
        "eos_token_id": [2, 3], "dtype": "bfloat16", "sliding_window": 0, "use_sliding_window": false
    })
}

fn with(changes: Value) -> Result<ModelSpec, ConfigError> {
    let mut config = sample();
    for (key, value) in changes.as_object().unwrap() {
        if value.is_null() {
            config.as_object_mut().unwrap().remove(key);
        } else {
            config[key] = value.clone();
        }
    }
    ModelSpec::parse(&config.to_string())
}

/// The attention of the first layer.
fn attention(spec: &ModelSpec) -> &Attention {
    spec.layers()[0].attention().unwrap()
}

/// The widths of all query heads together, and of all key heads.
fn head_widths(spec: &ModelSpec) -> [usize; 2] {
    let attention = attention(spec);
    [attention.heads, attention.kv_heads].map(|heads| heads * attention.head_dim)
}

/// The width of the first dense feed-forward block.
fn dense_width(spec: &ModelSpec) -> Option<usize> {
    spec.layers().iter().find_map(|layer| match layer.feed_forward {
        FeedForward::Dense { width } => Some(width),
        FeedForward::Sparse(_) | FeedForward::None => None,
    })
}

#[test]
fn legacy_and_current_keys_parse_alike() {
    let today = with(json!({})).unwrap();
    let older = with(json!({
        "rope_parameters": null, "rope_theta": 10000.0, "dtype": null, "torch_dtype": "bfloat16",
        "num_experts": null, "num_local_experts": 4
    }));
    assert_eq!(today, older.unwrap());
    assert_eq!((attention(&today).head_dim, today.eos_token_id()), (8, &[2, 3][..]));
    assert_eq!(head_widths(&with(json!({"head_dim": 16})).unwrap())[0], 64);
    assert_eq!(with(json!({"eos_token_id": 7})).unwrap().eos_token_id(), [7]);
}

#[track_caller]
fn check_refused(changes: Value, words: &[&str]) {
    let message = with(changes).unwrap_err().to_string();
    for word in words {
        assert!(message.contains(word), "{message:?} does not name {word:?}");
    }
}

#[test]
fn unsupported_features_are_refused_by_name() {
    check_refused(json!({"architectures": ["GPT2LMHeadModel"]}), &["GPT2LMHeadModel", "Qwen2MoeForCausalLM"]);
    check_refused(json!({"layer_types": ["full_attention", "linear_attention"]}), &["layer_types", "linear_attention"]);
    check_refused(json!({"rope_scaling": {"type": "dynamic", "factor": 2.0}}), &["rope_scaling", "dynamic", "yarn"]);
    check_refused(json!({"rope_parameters": {"rope_type": "llama3"}}), &["rope_parameters", "llama3"]);
    let nested = json!({"rope_parameters": {"full_attention": {"rope_type": "default"}}});
    check_refused(nested, &["rope_parameters", "full_attention"]);
    check_refused(json!({"rope_scaling": {"partial_rotary_factor": 0.5}}), &["partial_rotary_factor 0.5"]);
    let part = json!({"partial_rotary_factor": 0.25, "rope_scaling": {"type": "linear", "factor": 2.0}});
    check_refused(part, &["partial_rotary_factor = 0.25"]);
    check_refused(json!({"hidden_act": "gelu"}), &["hidden_act", "gelu"]);
    check_refused(json!({"dtype": "float8"}), &["dtype", "float8"]);
    check_refused(json!({"quantization_config": {"bits": 4}}), &["quantization_config"]);
}

#[test]
fn invalid_values_are_refused_by_name() {
    check_refused(json!({"mlp_only_layers": [0, 1], "intermediate_size": 8}), &["mlp_only_layers", "no layer"]);
    check_refused(json!({"decoder_sparse_step": 3, "intermediate_size": 8}), &["decoder_sparse_step", "no layer"]);
    check_refused(json!({"decoder_sparse_step": 0, "intermediate_size": 8}), &["decoder_sparse_step"]);
    check_refused(json!({"decoder_sparse_step": 2, "intermediate_size": 0}), &["intermediate_size"]);
    check_refused(json!({"num_key_value_heads": 3}), &["num_attention_heads", "num_key_value_heads"]);
    check_refused(json!({"num_experts_per_tok": 5}), &["num_experts_per_tok"]);
    check_refused(json!({"vocab_size": 0}), &["vocab_size"]);
    check_refused(json!({"head_dim": 7}), &["head_dim", "even"]);
    check_refused(json!({"num_hidden_layers": 1_000_000}), &["num_hidden_layers"]);
    check_refused(json!({"num_attention_heads": 0}), &["num_attention_heads"]);
    check_refused(json!({"eos_token_id": "x"}), &["eos_token_id"]);
    check_refused(json!({"rope_scaling": {"type": "linear"}}), &["lacks", "factor"]);
    check_refused(json!({"rope_scaling": {"type": "linear", "factor": 0}}), &["rope_scaling", "factor 0", "positive"]);
    check_refused(json!({"rope_scaling": {"type": "yarn", "factor": "4"}}), &["rope_scaling", "factor"]);
    check_refused(json!({"use_sliding_window": true}), &["sliding_window = 0"]);
    check_refused(json!({"layer_types": ["sliding_attention"]}), &["layer_types", "1 entries", "every layer"]);
    check_refused(json!({"rope_scaling": {"type": "yarn"}}), &["lacks `rope_scaling.factor`"]);
    let unused = json!({"layer_types": ["full_attention", "sliding_attention"]});
    check_refused(unused, &["layer_types", "sliding_attention", "in use"]);
}

#[test]
fn irrelevant_fields_are_ignored() {
    let plain = with(json!({})).unwrap();
    assert_eq!(with(json!({"partial_rotary_factor": 0.25})).unwrap(), plain);
    assert_eq!(with(json!({"layer_types": ["full_attention"]})).unwrap(), plain);
}

#[test]
fn qwen_sliding_window_has_a_default_and_null_disables_it() {
    let window = |architecture: &str, window: Option<Value>| {
        let mut config = sample();
        config.as_object_mut().unwrap().remove("sliding_window");
        config["architectures"] = json!([architecture]);
        config["max_position_embeddings"] = json!(8192);
        config["use_sliding_window"] = json!(true);
        config.as_object_mut().unwrap().extend(window.map(|window| ("sliding_window".to_owned(), window)));
        ModelSpec::parse(&config.to_string()).unwrap().layers().iter().find_map(|layer| layer.cache.window())
    };
    for family in ["Qwen2MoeForCausalLM", "Qwen3MoeForCausalLM"] {
        assert_eq!(window(family, None), Some(4096));
        assert_eq!(window(family, Some(Value::Null)), None);
    }
}

#[test]
fn a_huge_layer_count_is_refused_before_allocation() {
    let changes = json!({"num_hidden_layers": 1u64 << 60, "intermediate_size": 8, "sliding_window": 9});
    let error = family("MixtralForCausalLM", changes).unwrap_err().to_string();
    assert!(error.contains("num_hidden_layers"), "{error}");
}

#[test]
fn family_is_detected_by_architecture_or_model_type() {
    let named = with(json!({})).unwrap();
    assert_eq!(with(json!({"architectures": null, "model_type": "qwen2_moe"})).unwrap(), named);
    assert_eq!(with(json!({"architectures": [], "model_type": "qwen2_moe"})).unwrap(), named);
    check_refused(json!({"architectures": null, "model_type": "gpt2"}), &["gpt2", "MixtralForCausalLM"]);
    check_refused(json!({"architectures": null, "model_type": "gpt2"}), &["Qwen3_5MoeForConditionalGeneration"]);
    check_refused(json!({"architectures": null}), &["lacks `architectures`"]);
}

#[test]
fn sliding_windows_follow_the_layer_pattern_of_each_family() {
    let windows = |architecture: &str, changes: Value| {
        let mut changes = changes;
        changes["num_hidden_layers"] = json!(5);
        changes["intermediate_size"] = json!(8);
        let spec = family(architecture, changes).unwrap();
        spec.layers().iter().map(|layer| layer.cache.window().unwrap_or(0)).collect::<Vec<_>>()
    };
    let on = |changes: Value| {
        let mut all = json!({"use_sliding_window": true, "sliding_window": 16, "shared_expert_intermediate_size": 8,
            "moe_intermediate_size": 8});
        all.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        all
    };
    assert_eq!(windows("Qwen2MoeForCausalLM", on(json!({}))), [16, 0, 16, 0, 16]);
    assert_eq!(windows("Qwen2MoeForCausalLM", on(json!({"max_window_layers": 2}))), [16, 0, 0, 0, 0]);
    let types = ["full_attention", "full_attention", "full_attention", "sliding_attention", "full_attention"];
    assert_eq!(windows("Qwen2MoeForCausalLM", on(json!({"layer_types": types}))), [0, 0, 0, 16, 0]);
    assert_eq!(windows("Qwen3MoeForCausalLM", on(json!({}))), [16; 5]);
    assert_eq!(windows("Qwen3MoeForCausalLM", on(json!({"use_sliding_window": false}))), [0; 5]);
    assert_eq!(windows("MixtralForCausalLM", json!({"sliding_window": 16})), [16; 5]);
    assert_eq!(windows("MixtralForCausalLM", json!({"sliding_window": 128})), [0; 5], "as wide as the context");
    assert_eq!(windows("MixtralForCausalLM", json!({"sliding_window": null})), [0; 5]);
}

#[test]
fn yarns_constants_are_those_of_transformers() {
    let yarn = |changes: Value| match attention(&with(changes).unwrap()).rotary.scaling.clone() {
        RotaryScaling::Standard(RopeScaling::Yarn(yarn)) => yarn,
        other => panic!("{other:?}"),
    };
    let plain = yarn(json!({"rope_parameters": null, "rope_scaling": {"type": "yarn", "factor": 4.0}}));
    let expected = Yarn {
        factor: 4.0,
        attention_factor: 1.138_629_4,
        beta_fast: 32.0,
        beta_slow: 1.0,
        original_max_position_embeddings: 128,
        truncate: true,
    };
    assert_eq!(plain, expected);
    let within = yarn(json!({"rope_scaling": {"rope_type": "yarn", "original_max_position_embeddings": 32,
        "beta_fast": 0, "truncate": false, "mscale": 1.0, "mscale_all_dim": 1.0}}));
    let ratio = Yarn { original_max_position_embeddings: 32, attention_factor: 1.0, truncate: false, ..expected };
    assert_eq!(within, ratio);
    let outside = json!({"original_max_position_embeddings": 64,
        "rope_scaling": {"rope_type": "yarn", "factor": 1.0, "original_max_position_embeddings": 32}});
    assert_eq!(yarn(outside).original_max_position_embeddings, 64);
    // Users add YaRN to a file that still states the training context.
    let added = json!({"rope_scaling": {"rope_type": "yarn", "factor": 4.0}});
    let spec = with(added).unwrap();
    assert_eq!((spec.max_position_embeddings(), attention(&spec).rotary.theta), (512, 10_000.0));
}

/// Parses `sample`, adapted to the keys of another family.
fn family(architecture: &str, changes: Value) -> Result<ModelSpec, ConfigError> {
    let mut config = json!({"architectures": [architecture], "sliding_window": null});
    let mine: &[&str] = match architecture {
        "Qwen3MoeForCausalLM" => &["shared_expert_intermediate_size"],
        _ => &["shared_expert_intermediate_size", "moe_intermediate_size"],
    };
    for key in mine {
        config[key] = Value::Null;
    }
    for (key, value) in changes.as_object().unwrap() {
        config[key] = value.clone();
    }
    with(config)
}

#[test]
fn each_family_reads_its_own_fields() {
    let options = |spec: &ModelSpec| {
        let attention = attention(spec);
        (attention.qkv_bias, attention.o_bias, attention.qk_norm, attention.clip_qkv)
    };
    let normalizes = |spec: &ModelSpec| spec.layers()[0].experts().unwrap().router.normalize;

    let qwen2 = with(json!({"attention_bias": true, "clip_qkv": 1.0})).unwrap();
    assert_eq!(options(&qwen2), (true, false, None, None));
    assert_eq!((normalizes(&qwen2), qwen2.shared_expert_intermediate_size()), (false, Some(24)));

    let qwen3 =
        family("Qwen3MoeForCausalLM", json!({"head_dim": 16, "norm_topk_prob": true, "qkv_bias": true})).unwrap();
    assert_eq!(options(&qwen3), (false, false, Some(QkNorm::Head), None));
    assert_eq!((attention(&qwen3).head_dim, head_widths(&qwen3)), (16, [64, 32]));
    assert_eq!((normalizes(&qwen3), qwen3.shared_expert_intermediate_size()), (true, None));
    let biased = family("Qwen3MoeForCausalLM", json!({"attention_bias": true})).unwrap();
    assert_eq!((attention(&biased).qkv_bias, attention(&biased).o_bias, normalizes(&biased)), (true, true, false));

    let words = json!({"intermediate_size": 40, "num_experts": null, "num_local_experts": 8,
        "head_dim": null, "mlp_only_layers": [0], "norm_topk_prob": false, "attention_bias": true, "clip_qkv": 1.0});
    let mixtral = family("MixtralForCausalLM", words).unwrap();
    assert_eq!((mixtral.num_experts(), mixtral.moe_intermediate_size(), dense_width(&mixtral)), (8, 40, None));
    assert_eq!(options(&mixtral), (false, false, None, None));
    assert!(normalizes(&mixtral) && mixtral.is_sparse(0));

    let olmoe = family("OlmoeForCausalLM", json!({"intermediate_size": 40, "clip_qkv": 8.0})).unwrap();
    assert_eq!((olmoe.moe_intermediate_size(), attention(&olmoe).qk_norm), (40, Some(QkNorm::Projection)));
    assert_eq!((attention(&olmoe).clip_qkv, normalizes(&olmoe), attention(&olmoe).qkv_bias), (Some(8.0), false, false));
    let unclipped = family("OlmoeForCausalLM", json!({"intermediate_size": 40, "clip_qkv": null})).unwrap();
    assert_eq!(attention(&unclipped).clip_qkv, None);
}

#[test]
fn errors_use_the_familys_own_keys() {
    #[track_caller]
    fn check(architecture: &str, changes: Value, words: &[&str]) {
        let message = family(architecture, changes).unwrap_err().to_string();
        for word in words {
            assert!(message.contains(word), "{message:?} does not name {word:?}");
        }
    }
    check("MixtralForCausalLM", json!({"num_experts": 0}), &["num_local_experts = 0"]);
    check("GraniteMoeForCausalLM", json!({"residual_multiplier": 0}), &["residual_multiplier = 0", "positive"]);
    check("OlmoeForCausalLM", json!({"intermediate_size": 8, "num_experts": 70000}), &["num_experts = 70000"]);
    check("OlmoeForCausalLM", json!({"intermediate_size": 0}), &["intermediate_size = 0"]);
    check("OlmoeForCausalLM", json!({"intermediate_size": 8, "clip_qkv": 0.0}), &["clip_qkv", "positive"]);
    check("Qwen3MoeForCausalLM", json!({"moe_intermediate_size": 0}), &["moe_intermediate_size = 0"]);
    // The sample's context is 128 tokens.
    let windowed = |window| json!({"intermediate_size": 8, "sliding_window": window});
    check("OlmoeForCausalLM", windowed(127), &["sliding_window = 127", "full attention"]);
    let mixed = json!({"intermediate_size": 8, "sliding_window": 9,
        "layer_types": ["full_attention", "sliding_attention"]});
    check("MixtralForCausalLM", mixed, &["layer_types", "attend alike"]);
}

#[test]
fn dense_layers_match_transformers() {
    let sparse = |changes: Value| {
        let mut changes = changes;
        changes["num_hidden_layers"] = json!(6);
        changes["intermediate_size"] = json!(8);
        let spec = with(changes).unwrap();
        let layers: Vec<usize> = spec.sparse_layers().collect();
        assert_eq!(spec.experts().count(), 4 * layers.len());
        assert!(!spec.is_sparse(6));
        (layers, dense_width(&spec))
    };
    assert_eq!(sparse(json!({})), (vec![0, 1, 2, 3, 4, 5], None));
    assert_eq!(sparse(json!({"mlp_only_layers": [9], "decoder_sparse_step": 1})).1, None);
    assert_eq!(sparse(json!({"mlp_only_layers": [0, 3]})), (vec![1, 2, 4, 5], Some(8)));
    assert_eq!(sparse(json!({"decoder_sparse_step": 2})), (vec![1, 3, 5], Some(8)));
    assert_eq!(sparse(json!({"decoder_sparse_step": 2, "mlp_only_layers": [3]})), (vec![1, 5], Some(8)));
    assert_eq!(sparse(json!({"decoder_sparse_step": 4})), (vec![3], Some(8)));
}

/// The expected values are those of transformers 5.27's configuration classes, constructed without arguments.
#[test]
fn absent_keys_take_the_familys_default() {
    for (family, sizes, experts, eps, theta, eos) in [
        ("qwen2_moe", [151_936, 2048, 24, 16, 16, 32_768], [60, 4, 1408, 5632], 1e-6, 1e4, &[][..]),
        ("qwen3_moe", [151_936, 2048, 24, 32, 4, 32_768], [128, 8, 768, 0], 1e-6, 1e4, &[]),
        ("mixtral", [32_000, 4096, 32, 32, 8, 131_072], [8, 2, 14_336, 0], 1e-5, 1e6, &[2]),
        ("olmoe", [50_304, 2048, 16, 16, 16, 4096], [64, 8, 2048, 0], 1e-5, 1e4, &[50_279]),
        ("granitemoe", [32_000, 4096, 32, 32, 32, 2048], [8, 2, 11_008, 0], 1e-6, 1e4, &[2]),
        ("llama", [32_000, 4096, 32, 32, 32, 2048], [0; 4], 1e-6, 1e4, &[2]),
        ("qwen2", [151_936, 4096, 32, 32, 32, 32_768], [0; 4], 1e-6, 1e4, &[]),
        ("qwen3", [151_936, 4096, 32, 32, 32, 32_768], [0; 4], 1e-6, 1e4, &[]),
    ] {
        let spec = ModelSpec::parse(&json!({"model_type": family}).to_string()).unwrap();
        let attention = attention(&spec);
        let found = [
            spec.vocab_size(),
            spec.hidden_size(),
            spec.num_hidden_layers(),
            attention.heads,
            attention.kv_heads,
            spec.max_position_embeddings(),
        ];
        assert_eq!(found, sizes, "{family}");
        let shared = spec.shared_expert_intermediate_size().unwrap_or(0);
        assert_eq!(
            [spec.num_experts(), spec.num_experts_per_tok(), spec.moe_intermediate_size(), shared],
            experts,
            "{family}"
        );
        assert_eq!((spec.rms_norm_eps(), attention.rotary.theta, spec.eos_token_id()), (eps, theta, eos), "{family}");
        assert_eq!(spec.multipliers().map(|m| m.attention_multiplier), (family == "granitemoe").then_some(1.0));
    }
    assert_eq!(dense_width(&with(json!({"mlp_only_layers": [0]})).unwrap()), Some(5632));
}

#[test]
fn null_differs_from_an_absent_key_where_transformers_says_so() {
    let nulls = json!({"model_type": "mixtral", "num_key_value_heads": null, "eos_token_id": null});
    let spec = ModelSpec::parse(&nulls.to_string()).unwrap();
    assert_eq!((attention(&spec).kv_heads, spec.eos_token_id().len()), (32, 0));
    assert_eq!(attention(&with(json!({"num_key_value_heads": null})).unwrap()).kv_heads, 4, "16 does not divide 4");
}

#[test]
fn every_family_is_detected_by_its_architecture() {
    for &family in Family::ALL {
        let json = json!({"architectures": [family.name()], "hidden_size_per_layer_input": 0, "head_dim": 64});
        assert_eq!(ModelSpec::parse(&json.to_string()).unwrap().family(), family);
    }
}

/// A model of `model_type` with four layers and otherwise that family's defaults, except for `keys`.
fn spec_of(model_type: &str, mut keys: Value) -> Result<ModelSpec, ConfigError> {
    keys["model_type"] = json!(model_type);
    keys["num_hidden_layers"] = json!(4);
    ModelSpec::parse(&keys.to_string())
}

fn llama3(changes: Value) -> Value {
    let mut scaling = json!({"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192});
    scaling.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    json!({"rope_scaling": scaling, "rope_theta": 500_000.0, "max_position_embeddings": 131_072})
}

#[test]
fn a_dense_model_has_no_experts() {
    let spec = spec_of("llama", json!({"num_experts": 8, "decoder_sparse_step": 2})).unwrap();
    assert!(spec.layers().iter().all(|layer| layer.feed_forward == FeedForward::Dense { width: 11_008 }));
    assert_eq!((spec.num_experts(), spec.num_experts_per_tok(), spec.moe_intermediate_size()), (0, 0, 0));
    assert_eq!(spec.layers().len(), 4);
    assert_eq!((spec.sparse_layers().count(), spec.experts().count()), (0, 0));
}

#[test]
fn dense_qwen_has_its_windows_in_the_last_layers() {
    let windows = |keys: Value| -> Vec<usize> {
        spec_of("qwen2", keys).unwrap().layers().iter().map(|layer| layer.cache.window().unwrap_or(0)).collect()
    };
    assert_eq!(windows(json!({"use_sliding_window": true, "max_window_layers": 1})), [0, 4096, 4096, 4096]);
    assert_eq!(windows(json!({"use_sliding_window": true})), [0; 4], "from layer 28 on");
    assert_eq!(windows(json!({"sliding_window": 8, "max_window_layers": 1})), [0; 4], "not in use");
    let types = ["sliding_attention", "full_attention", "sliding_attention", "full_attention"];
    assert_eq!(windows(json!({"use_sliding_window": true, "sliding_window": 8, "layer_types": types})), [8, 0, 8, 0]);
}

#[test]
fn llamas_bad_keys_are_refused_by_name() {
    for (keys, words) in [
        (json!({"mlp_bias": true}), "mlp_bias = true, which coel does not compute"),
        (json!({"sliding_window": 64}), "sliding_window = 64, which coel does not compute"),
        (json!({"intermediate_size": 0}), "intermediate_size = 0"),
        (json!({"rope_scaling": {"type": "longrope"}}), "yarn and llama3"),
        (llama3(json!({"low_freq_factor": null})), "lacks `rope_scaling.low_freq_factor`"),
        (llama3(json!({"factor": -8})), "factor -8"),
        (llama3(json!({"high_freq_factor": 1.0})), "greater than low_freq_factor"),
        (llama3(json!({"original_max_position_embeddings": 0})), "original_max_position_embeddings 0"),
    ] {
        let message = spec_of("llama", keys).unwrap_err().to_string();
        assert!(message.contains(words), "{message:?} does not name {words:?}");
    }
}

/// Llama 3.1 8B, as transformers 5.27 computes it. Pairs 29 to 34 are interpolated.
#[test]
fn llama3_frequencies_match_transformers() {
    let spec = spec_of("llama", llama3(json!({}))).unwrap();
    let attention = spec.layers()[0].attention().unwrap();
    let frequencies = attention.rotary.frequencies(attention.head_dim);
    for (pair, expected) in [
        (0, 1.0),
        (28, 3.211_446_106e-3),
        (29, 2.166_570_63e-3),
        (32, 5.248_460_22e-4),
        (34, 1.785_077_911e-4),
        (35, 9.556_212_171e-5),
        (63, 3.068_925_878e-7),
    ] {
        let found = f64::from(frequencies[pair]);
        assert!((found / expected - 1.0).abs() < 1e-6, "pair {pair}: {found:e}, not {expected:e}");
    }
    assert_eq!((attention.rotary.magnitude(), spec.max_position_embeddings()), (1.0, 131_072));
}
