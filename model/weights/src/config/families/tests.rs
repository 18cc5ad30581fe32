//! Tests the families with recurrent layers, sinks, latent attention or a multimodal wrapper, at their published sizes.

use serde_json::{Value, json};

use super::{Activation, CacheKind, Family, Groups, LayerSpec};
use crate::{config::ModelSpec, layout};

fn qwen3_5() -> Value {
    json!({"architectures": ["Qwen3_5MoeForConditionalGeneration"], "model_type": "qwen3_5_moe",
        "tie_word_embeddings": false, "vision_config": {"model_type": "qwen3_5_moe", "hidden_size": 1152},
        "text_config": {"model_type": "qwen3_5_moe_text", "attn_output_gate": true, "dtype": "bfloat16",
            "eos_token_id": 248_044, "full_attention_interval": 4, "max_position_embeddings": 262_144,
            "mlp_only_layers": [], "mtp_num_hidden_layers": 1, "mamba_ssm_dtype": "float32",
            "rope_parameters": {"mrope_interleaved": true, "mrope_section": [11, 11, 10], "rope_type": "default",
                "rope_theta": 10_000_000, "partial_rotary_factor": 0.25}}})
}

fn gpt_oss() -> Value {
    json!({"architectures": ["GptOssForCausalLM"], "model_type": "gpt_oss", "num_hidden_layers": 24,
        "num_local_experts": 32, "experts_per_token": 4, "initial_context_length": 4096, "rope_theta": 150_000,
        "rope_scaling": {"beta_fast": 32.0, "beta_slow": 1.0, "factor": 32.0, "rope_type": "yarn", "truncate": false,
            "original_max_position_embeddings": 4096},
        "quantization_config": {"quant_method": "mxfp4", "modules_to_not_convert": ["lm_head"]}})
}

fn gemma4() -> Value {
    json!({"architectures": ["Gemma4ForConditionalGeneration"], "model_type": "gemma4", "audio_config": null,
        "eos_token_id": [1, 106], "tie_word_embeddings": true,
        "text_config": {"model_type": "gemma4_text", "attention_k_eq_v": true, "enable_moe_block": true,
            "eos_token_id": 1, "final_logit_softcapping": 30.0, "global_head_dim": 512, "hidden_size": 2816,
            "hidden_size_per_layer_input": 0, "intermediate_size": 2112, "max_position_embeddings": 262_144,
            "moe_intermediate_size": 704, "num_attention_heads": 16, "num_experts": 128, "top_k_experts": 8,
            "num_global_key_value_heads": 2, "num_key_value_heads": 8, "num_kv_shared_layers": 0,
            "sliding_window": 1024, "use_bidirectional_attention": "vision"}})
}

fn gemma4_e2b() -> Value {
    let types: Vec<_> =
        (1..=35).map(|layer| if layer % 5 == 0 { "full_attention" } else { "sliding_attention" }).collect();
    json!({"model_type": "gemma4_text", "hidden_size": 1536, "intermediate_size": 6144, "num_hidden_layers": 35,
        "layer_types": types, "num_key_value_heads": 1, "num_kv_shared_layers": 20, "use_double_wide_mlp": true})
}

fn deepseek_v3() -> Value {
    json!({"architectures": ["DeepseekV3ForCausalLM"], "model_type": "deepseek_v3", "moe_layer_freq": 1,
        "max_position_embeddings": 163_840, "num_nextn_predict_layers": 1, "rope_theta": 10_000,
        "scoring_func": "sigmoid", "topk_method": "noaux_tc", "torch_dtype": "bfloat16",
        "rope_scaling": {"beta_fast": 32, "beta_slow": 1, "factor": 40, "mscale": 1.0, "mscale_all_dim": 1.0,
            "original_max_position_embeddings": 4096, "type": "yarn"},
        "quantization_config": {"activation_scheme": "dynamic", "fmt": "e4m3", "quant_method": "fp8",
            "weight_block_size": [128, 128]}})
}

fn glm4_moe() -> Value {
    json!({"architectures": ["Glm4MoeForCausalLM"], "model_type": "glm4_moe", "attention_bias": true, "head_dim": 128,
        "partial_rotary_factor": 0.5, "rope_scaling": null, "rope_theta": 1_000_000, "num_nextn_predict_layers": 1})
}

fn glm4_moe_lite() -> Value {
    json!({"architectures": ["Glm4MoeLiteForCausalLM"], "model_type": "glm4_moe_lite", "first_k_dense_replace": 1,
        "partial_rotary_factor": 1.0, "rope_scaling": null, "rope_theta": 1_000_000, "topk_method": "noaux_tc"})
}

fn qwen3_5_dense() -> Value {
    json!({"architectures": ["Qwen3_5ForConditionalGeneration"], "model_type": "qwen3_5",
        "text_config": {"hidden_size": 5120, "intermediate_size": 17_408, "linear_num_value_heads": 48,
            "num_attention_heads": 24, "num_hidden_layers": 64}})
}

fn qwen3_next() -> Value {
    json!({"architectures": ["Qwen3NextForCausalLM"], "model_type": "qwen3_next"})
}

fn qwen3_vl() -> Value {
    json!({"architectures": ["Qwen3VLMoeForConditionalGeneration"], "model_type": "qwen3_vl_moe",
        "text_config": {"head_dim": 128, "moe_intermediate_size": 768, "num_attention_heads": 32, "num_experts": 128,
            "num_experts_per_tok": 8, "num_hidden_layers": 48, "num_key_value_heads": 4}})
}

fn int4(group_size: usize, symmetric: bool) -> Value {
    let weights = json!({"type": "int", "num_bits": 4, "group_size": group_size, "symmetric": symmetric});
    json!({"quantization_config": {"quant_method": "compressed-tensors", "format": "pack-quantized",
        "config_groups": {"group_0": {"weights": weights}}}})
}

fn kimi_k25() -> Value {
    let config = json!({"architectures": ["KimiK25ForConditionalGeneration"], "model_type": "kimi_k25",
        "text_config": {"first_k_dense_replace": 1, "n_group": 1, "topk_group": 1, "n_routed_experts": 384,
            "num_attention_heads": 64, "vocab_size": 163_840}});
    changed(config, &int4(32, true))
}

fn minimax_m2() -> Value {
    json!({"architectures": ["MiniMaxM2ForCausalLM"], "model_type": "minimax_m2", "rotary_dim": 64,
        "quantization_config": {"quant_method": "fp8", "fmt": "float8_e4m3fn"}})
}

fn qwen4_exp() -> Value {
    json!({"architectures": ["Qwen4ExpForConditionalGeneration"], "model_type": "qwen4_exp",
        "text_config": {"eos_token_id": 248_044, "hidden_size": 2560, "indexer_budget": 2048, "indexer_n_heads": 4,
            "indexer_compress_ratio": 4, "indexer_head_dim": 128, "linear_num_value_heads": 48, "ple_layer_ids": [2],
            "moe_intermediate_size": 640, "shared_expert_intermediate_size": 640, "num_attention_heads": 24,
            "num_hidden_layers": 48, "partial_rotary_factor": 0.25, "split_ngram_parts": 128}})
}

fn deepseek_v4() -> Value {
    let ratios = [vec![0, 0], [4, 128].repeat(20), vec![4, 0]].concat();
    json!({"architectures": ["DeepseekV4ForCausalLM"], "model_type": "deepseek_v4", "compress_ratios": ratios,
        "rope_scaling": {"type": "yarn", "factor": 16, "original_max_position_embeddings": 65_536}})
}

fn nemotron_3_nano() -> Value {
    json!({"architectures": ["NemotronHForCausalLM"], "model_type": "nemotron_h", "hidden_size": 2688,
        "hybrid_override_pattern": "MEMEM*E".repeat(5) + "MEMEMEM*EMEMEMEME", "mamba_num_heads": 64,
        "num_key_value_heads": 2, "n_routed_experts": 128, "moe_intermediate_size": 1856,
        "moe_shared_expert_intermediate_size": 3712})
}

fn glm_5_2() -> Value {
    json!({"model_type": "glm_moe_dsa", "index_topk_freq": 4, "index_skip_topk_offset": 3})
}

fn glm5_next() -> Value {
    json!({"architectures": ["Glm5NextForConditionalGeneration"], "model_type": "glm5_next", "text_config": {}})
}

/// Granite 4.0-H-Tiny's sizes, with this many experts.
fn granite_hybrid(experts: usize) -> Value {
    let types: Vec<_> = (0..40).map(|layer| if layer % 10 == 5 { "attention" } else { "mamba" }).collect();
    json!({"architectures": ["GraniteMoeHybridForCausalLM"], "model_type": "granitemoehybrid", "vocab_size": 100_352,
        "hidden_size": 1536, "intermediate_size": 512, "num_hidden_layers": 40, "layer_types": types,
        "num_attention_heads": 12, "num_key_value_heads": 4, "num_local_experts": experts, "num_experts_per_tok": 6,
        "mamba_n_heads": 48, "mamba_d_head": 64, "mamba_d_state": 128, "position_embedding_type": "nope",
        "tie_word_embeddings": true})
}

fn parse(config: &Value) -> ModelSpec {
    ModelSpec::parse(&config.to_string()).unwrap()
}

/// `config` with these keys set in its text model.
fn changed(mut config: Value, keys: &Value) -> Value {
    let text = if config["text_config"].is_object() { &mut config["text_config"] } else { &mut config };
    text.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
    config
}

/// The counts are those of the text models that transformers 5.27 builds from the same keys, without n-gram tables.
#[test]
fn every_parameter_is_in_the_layout() {
    for (config, family, parameters) in [
        (qwen3_5(), Family::Qwen35Moe, 34_660_610_688),
        (gpt_oss(), Family::GptOss, 20_914_757_184),
        (json!({"model_type": "flint"}), Family::Flint, 39_785_287_456),
        (gemma4(), Family::Gemma4, 25_233_141_790),
        (json!({"model_type": "gemma4_unified", "text_config": {}}), Family::Gemma4Unified, 3_010_758_430),
        (gemma4_e2b(), Family::Gemma4, 2_279_759_139),
        (deepseek_v3(), Family::DeepseekV3, 671_026_419_200),
        (glm4_moe(), Family::Glm4Moe, 106_852_251_264),
        (glm4_moe_lite(), Family::Glm4MoeLite, 29_943_393_920),
        (qwen3_5_dense(), Family::Qwen35, 26_895_998_464),
        (qwen3_next(), Family::Qwen3Next, 79_674_391_296),
        (qwen3_vl(), Family::Qwen3VlMoe, 30_532_122_624),
        (kimi_k25(), Family::KimiK2, 1_026_408_232_448),
        (json!({"model_type": "mistral4"}), Family::Mistral4, 118_972_826_624),
        (minimax_m2(), Family::MinimaxM2, 228_689_764_864),
        (json!({"model_type": "hy_v3"}), Family::HyV3, 295_033_543_488),
        (qwen4_exp(), Family::Qwen4Exp, 125_743_653_760),
        (deepseek_v4(), Family::DeepseekV4, 284_334_567_511),
        (json!({"architectures": ["Qwen4ForCausalLM"], "model_type": "qwen4_text"}), Family::Qwen4, 5_838_298_752),
        (json!({"model_type": "qwen4_moe", "text_config": {}}), Family::Qwen4Moe, 67_347_848_832),
        (nemotron_3_nano(), Family::NemotronH, 31_577_940_288),
        (granite_hybrid(64), Family::GraniteHybrid, 6_939_037_248),
        (granite_hybrid(0), Family::GraniteHybrid, 895_307_328),
        (
            json!({"model_type": "nemotron_h", "moe_latent_size": 1024, "use_conv_bias": false}),
            Family::NemotronH,
            1_598_853_512,
        ),
        (json!({"model_type": "deepseek_v32"}), Family::DeepseekV32, 671_877_944_064),
        (glm_5_2(), Family::GlmMoeDsa, 743_377_019_904),
        (glm5_next(), Family::Glm5Next, 313_326_828_862),
    ] {
        let spec = parse(&config);
        let experts = spec.experts().flat_map(|id| layout::expert_tensors(&spec, id));
        let tensors = layout::trunk_tensors(&spec).into_iter().chain(experts);
        let found: u64 = tensors.map(|tensor| tensor.shape.iter().product::<usize>() as u64).sum();
        assert_eq!((spec.family(), found), (family, parameters));
        let mut by_type = config;
        by_type.as_object_mut().unwrap().remove("architectures");
        assert_eq!(parse(&by_type), spec);
    }
}

#[test]
fn layers_follow_each_familys_pattern() {
    let kinds = |spec: &ModelSpec| spec.layers()[..6].iter().map(|layer| layer.cache).collect::<Vec<_>>();
    let (qwen, state) = (parse(&qwen3_5()), CacheKind::Recurrent);
    assert_eq!(kinds(&qwen), [state, state, state, CacheKind::Full, state, state]);
    assert_eq!(qwen.layers()[3].rotary().map(|(rotary, width)| (rotary.theta, width)), Some((1e7, 64)));
    assert_eq!(qwen.layers()[0].state_per_sequence(), 3 * 8192 + 32 * 128 * 128);
    assert_eq!(qwen.eos_token_id(), [248_044]);

    let gpt = parse(&gpt_oss());
    assert_eq!(kinds(&gpt), [CacheKind::Window(128), CacheKind::Full].repeat(3));
    assert_eq!(gpt.layers()[0].activation, Activation::ClampedSwiglu { alpha: 1.702, limit: 7.0 });
    assert_eq!(gpt.layers()[0].rotary(), parse(&json!({"model_type": "gpt_oss"})).layers()[0].rotary());
    assert_eq!((gpt.quantization(), gpt.has_sliceable_experts()), (Some("MXFP4"), false));

    let gemma = parse(&gemma4());
    assert_eq!(kinds(&gemma)[4..], [CacheKind::Window(1024), CacheKind::Full]);
    assert_eq!(gemma.layers()[4..6].iter().map(LayerSpec::cached_per_token).collect::<Vec<_>>(), [4096, 2048]);
    let (rotary, width) = gemma.layers()[5].rotary().unwrap();
    assert_eq!((width, rotary.frequencies(width).iter().position(|turn| *turn == 0.0)), (512, Some(64)));
    assert_eq!((gemma.logit_softcap(), gemma.eos_token_id()), (Some(30.0), &[1, 106][..]));

    let deepseek = parse(&deepseek_v3());
    assert_eq!((deepseek.sparse_layers().next(), deepseek.fp8_block()), (Some(3), Some([128, 128])));
    let layer = &deepseek.layers()[3];
    assert_eq!((layer.cache, layer.cached_per_token()), (CacheKind::Latent, 576));
    assert_eq!(layer.experts().unwrap().router.groups, Some(Groups { count: 8, kept: 4 }));
    // (1 + ln(40) / 10)^2 / sqrt(192)
    assert!((layer.latent().unwrap().score_scale - 0.135_233_78).abs() < 1e-7);
    assert_eq!(parse(&glm4_moe()).layers()[1].experts().unwrap().router.groups, None);
    for spec in [qwen, gpt, gemma, deepseek] {
        assert!(!spec.layers().iter().any(LayerSpec::is_plain));
    }
}

#[test]
fn layers_that_share_keys_and_values_stay_in_one_stage() {
    let spec = parse(&gemma4_e2b());
    let sources: Vec<_> = spec.layers()[14..20].iter().map(LayerSpec::kv_from).collect();
    assert_eq!(sources, [None, Some(13), Some(13), Some(13), Some(13), Some(14)]);
    assert_eq!((1..35).rfind(|layer| spec.can_cut_before(*layer)), Some(13));
    assert_eq!((spec.layers()[15].cached_per_token(), spec.residual_width()), (0, 1536 + 35 * 256));
}

#[test]
fn the_ngram_hash_has_the_published_constants() {
    let mut config = qwen4_exp();
    config["eos_token_id"] = json!([248_046, 248_044]);
    let spec = parse(&config);
    let (ngrams, end) = (spec.layers()[1].ngrams.as_ref().unwrap(), 248_044);
    assert_eq!(*ngrams.multipliers, [23_703_573_157_769, 20_109_073_645_365, 8_052_911_324_071]);
    assert_eq!((ngrams.heads[15].clone(), ngrams.separator), (300_001_275..320_001_446, end));
    let shapes: Vec<_> = layout::table_shards(&spec, 1).into_iter().map(|shard| shard.shape).collect();
    assert_eq!(shapes, [[2_500_012, 160]; 128]);

    // After an EOS token, n-grams ignore the tokens before it. The EOS token's own n-grams still include them.
    assert_eq!(ngrams.rows(&[5, end, 7]), ngrams.rows(&[7]));
    assert_ne!(ngrams.rows(&[5, end]), ngrams.rows(&[end]));
    let [one, other] = [4, 5].map(|first| ngrams.rows(&[first, 6, 7]));
    assert!(one[..8] == other[..8] && one[8..] != other[8..]);
}

#[test]
fn qwen3_vl_expert_layout_depends_on_the_transformers_version() {
    for (version, shape) in [("4.57.0.dev0", [128, 2048, 1536]), ("5.27.1", [128, 1536, 2048])] {
        let mut config = qwen3_vl();
        config["transformers_version"] = json!(version);
        assert_eq!(layout::published_fused(&parse(&config)).next().unwrap().0.shape, shape);
    }
}

/// A checkpoint exported from a GGUF file uses the layout's names, so renaming must leave those unchanged.
#[test]
fn renaming_keeps_the_names_of_the_layout() {
    for spec in [deepseek_v4(), kimi_k25(), minimax_m2()].iter().map(parse) {
        let expert = layout::expert_tensors(&spec, layout::ExpertId { layer: 1, index: 0 });
        for tensor in layout::trunk_tensors(&spec).into_iter().chain(expert) {
            assert_eq!(layout::canonical(&spec, &tensor.name), Some(tensor.name));
        }
    }
}

#[test]
fn qwen3_vl_in_int4_has_separate_experts() {
    assert!(parse(&changed(qwen3_vl(), &int4(32, true))).has_sliceable_experts());
}

#[test]
fn unsupported_features_are_refused_by_name() {
    let fp8 = |key: &str, value: Value| json!({"quantization_config": {"quant_method": "fp8", key: value}});
    let hash = json!({"multipliers": [1, 3, 5], "offsets": [0, 5], "sizes": [5, 7], "rows": 11, "separator": 0});
    for (config, keys, words) in [
        (qwen3_5(), json!({"attention_bias": true}), "attention_bias = true"),
        (qwen3_5(), json!({"attn_output_gate": false}), "attn_output_gate = false"),
        (qwen3_5(), json!({"layer_types": ["sliding_attention"]}), "layer_types = sliding_attention"),
        (qwen3_5(), json!({"layer_types": ["linear_attention"]}), "it must name every layer"),
        (qwen3_5(), json!({"linear_num_value_heads": 24}), "multiple of linear_num_key_heads"),
        (qwen3_5(), json!({"linear_value_head_dim": 1 << 24}), "exceeds 2^24"),
        (qwen3_5(), json!({"linear_conv_kernel_dim": 0}), "linear_conv_kernel_dim = 0"),
        (qwen3_5(), json!({"head_dim": 20}), "partial_rotary_factor = 0.25"),
        (gpt_oss(), json!({"swiglu_limit": 0}), "swiglu_limit = 0"),
        (gemma4(), json!({"hidden_size_per_layer_input": 256}), "per-layer embeddings"),
        (gemma4(), json!({"num_kv_shared_layers": 18}), "num_kv_shared_layers = 18"),
        (gemma4_e2b(), json!({"num_kv_shared_layers": 31}), "an earlier one of its type"),
        (gemma4_e2b(), json!({"vocab_size_per_layer_input": 8}), "vocab_size_per_layer_input = 8"),
        (gemma4(), json!({"hidden_activation": "gelu"}), "hidden_activation = gelu"),
        (gemma4(), json!({"use_bidirectional_attention": "all"}), "causal attention"),
        (gemma4(), json!({"num_global_key_value_heads": 0}), "num_global_key_value_heads = 0"),
        (gemma4(), json!({"top_k_experts": null}), "lacks `top_k_experts`"),
        (gemma4(), json!({"rope_parameters": {"rope_theta": 1e4}}), "no sliding_attention"),
        (gemma4(), json!({"per_layer_config": {"30": {"head_dim": 8}}}), "per_layer_config = 30"),
        (gemma4(), json!({"per_layer_config": {"05": {"sliding_window": 8}}}), "sliding_window"),
        (deepseek_v3(), json!({"scoring_func": "softmax"}), "scoring_func = softmax"),
        (deepseek_v3(), json!({"topk_method": "greedy"}), "topk_method = greedy"),
        (deepseek_v3(), json!({"moe_layer_freq": 2}), "moe_layer_freq = 2"),
        (deepseek_v3(), json!({"n_group": 7}), "n_group = 7"),
        (deepseek_v3(), json!({"n_group": 128, "topk_group": 3}), "topk_group = 3"),
        (deepseek_v3(), json!({"qk_rope_head_dim": 63}), "qk_rope_head_dim = 63"),
        (deepseek_v3(), json!({"attention_bias": true}), "attention_bias = true"),
        (deepseek_v3(), fp8("fmt", json!("e5m2")), "fmt \"e5m2\""),
        (deepseek_v3(), fp8("weight_block_size", json!(null)), "convert_hf_to_gguf.py"),
        (deepseek_v3(), fp8("activation_scheme", json!("static")), "convert_hf_to_gguf.py"),
        (deepseek_v3(), fp8("weight_block_size", json!([128, 0])), "weight_block_size [128,0]"),
        (glm4_moe(), json!({"quantization_config": {"quant_method": "awq"}}), "quant_method awq"),
        (glm4_moe(), json!({"quantization_config": {"quant_method": "mxfp4"}}), "gpt-oss only"),
        (glm4_moe(), json!({"rope_scaling": {"rope_type": "divisors", "divisors": [1]}}), "1 divisors"),
        (json!({"model_type": "mistral4"}), json!({"n_group": 2}), "topk_group = 1"),
        (json!({"model_type": "mistral3", "text_config": {}}), json!({"model_type": "mistral"}), "mistral4 text model"),
        (kimi_k25(), int4(128, true), "group_size 128"),
        (kimi_k25(), int4(32, false), "symmetric false"),
        (minimax_m2(), json!({"rotary_dim": 130}), "rotary_dim = 130"),
        (qwen4_exp(), json!({"hc_count": 9}), "hc_count = 9"),
        (qwen4_exp(), json!({"output_gate_type": "relu"}), "output_gate_type = relu"),
        (qwen4_exp(), json!({"indexer_budget": 6}), "indexer_budget = 6"),
        (qwen4_exp(), json!({"indexer_head_dim": 32}), "indexer_head_dim = 32"),
        (qwen4_exp(), json!({"ple_layer_ids": [0]}), "ple_layer_ids = 0"),
        (qwen4_exp(), json!({"ple_layer_ids": [4]}), "ple_layer_ids = 4"),
        (qwen4_exp(), json!({"ngram_size": 1}), "ngram_size = 1"),
        (qwen4_exp(), json!({"eos_token_id": null}), "lacks `eos_token_id`"),
        (qwen4_exp(), json!({"heads_per_ngram": 1, "ngram_hash": hash}), "rows inside the table"),
        (deepseek_v4(), json!({"compress_ratios": [0, 8]}), "compress_ratios = 8"),
        (deepseek_v4(), json!({"compress_ratios": [0, 4]}), "it must name every layer"),
        (deepseek_v4(), json!({"compress_rate_csa": 0}), "compress_rates = 0"),
        (deepseek_v4(), json!({"o_groups": 5}), "o_groups = 5"),
        (deepseek_v4(), json!({"index_head_dim": 32}), "index_head_dim = 32"),
        (deepseek_v4(), json!({"scoring_func": "softmax"}), "scoring_func = softmax"),
        (glm4_moe_lite(), json!({"mlp_layer_types": ["dense"]}), "it must name every layer"),
        (nemotron_3_nano(), json!({"hybrid_override_pattern": "MEé"}), "pattern = é"),
        (nemotron_3_nano(), json!({"hybrid_override_pattern": "M*"}), "moe or mlp layer"),
        (nemotron_3_nano(), json!({"layers_block_type": []}), "layers_block_type = 0"),
        (nemotron_3_nano(), json!({"n_groups": 7}), "multiple of n_groups"),
        (nemotron_3_nano(), json!({"use_bias": true}), "use_bias = true"),
        (nemotron_3_nano(), json!({"mlp_hidden_act": "silu"}), "mlp_hidden_act = silu"),
        (nemotron_3_nano(), json!({"moe_latent_size": 4096}), "moe_latent_size = 4096"),
        (nemotron_3_nano(), json!({"time_step_limit": [0, 100]}), "clamp"),
        (granite_hybrid(64), json!({"mamba_proj_bias": true}), "mamba_proj_bias = true"),
        (granite_hybrid(64), json!({"mamba_d_head": 32}), "mamba_d_head = 32"),
        (granite_hybrid(64), json!({"position_embedding_type": "alibi"}), "position_embedding_type = alibi"),
        (granite_hybrid(64), json!({"time_step_limit": [0, 100]}), "clamp"),
        (glm_5_2(), json!({"index_skip_topk_offset": 0}), "shared in layer 0"),
        (glm_5_2(), json!({"index_topk_pattern": "FS"}), "it must name every layer"),
        (glm_5_2(), json!({"q_lora_rank": null}), "q_lora_rank = null"),
        (glm_5_2(), json!({"index_head_dim": 32}), "index_head_dim = 32"),
        (glm5_next(), json!({"index_topk_freq": 4}), "shared in layer 3"),
        (glm5_next(), json!({"index_kpool": 3}), "multiple of index_kpool"),
        (glm5_next(), json!({"index_kpool_always_select_tail": false}), "tail = false"),
        (glm5_next(), json!({"qk_rope_head_dim": 64}), "qk_rope_head_dim = 64"),
        (glm5_next(), json!({"linear_attn_config": {"gate_lower_bound": 1}}), "must be negative"),
    ] {
        let message = ModelSpec::parse(&changed(config, &keys).to_string()).unwrap_err().to_string();
        assert!(message.contains(words), "{message:?} does not name {words:?}");
    }
}

#[test]
fn an_infinite_time_step_limit_is_read_as_transformers_writes_it() {
    for infinity in ["Infinity", r#"{"__float__": "Infinity"}"#] {
        let config = format!(r#"{{"model_type": "nemotron_h", "time_step_limit": [0.0, {infinity}]}}"#);
        assert_eq!(ModelSpec::parse(&config).unwrap(), parse(&json!({"model_type": "nemotron_h"})));
    }
}

#[test]
fn only_the_text_model_is_loaded() {
    let own = |name: &str| Some(name.to_owned());
    for (config, stored, expected) in [
        (qwen3_5(), "model.language_model.layers.3.mlp.gate.weight", own("model.layers.3.mlp.gate.weight")),
        (qwen3_5(), "lm_head.weight", own("lm_head.weight")),
        (qwen3_5(), "model.visual.merger.norm.weight", None),
        (qwen3_5(), "mtp.layers.0.input_layernorm.weight", None),
        (gemma4(), "model.audio_tower.output_proj.bias", None),
        (json!({"model_type": "gemma4_unified", "text_config": {}}), "model.vision_embedder.pos_embedding", None),
        (gemma4(), "model.embed_vision.embedding_projection.weight", None),
        (deepseek_v3(), "model.layers.60.mlp.gate.weight", own("model.layers.60.mlp.gate.weight")),
        (deepseek_v3(), "model.layers.61.eh_proj.weight", None),
        (qwen3_next(), "mtp.fc.weight", None),
        (deepseek_v4(), "model.layers.0.attn.norm.weight", own("model.layers.0.self_attn.kv_norm.weight")),
        (deepseek_v4(), "mtp.0.attn.wkv.scale", None),
        (kimi_k25(), "language_model.lm_head.weight", own("lm_head.weight")),
        (kimi_k25(), "mm_projector.proj.0.weight", None),
        (json!({"model_type": "idefics3", "text_config": {}}), "model.connector.x", None),
        (json!({"model_type": "qwen3_vl", "text_config": {}}), "model.visual.x", None),
        (nemotron_3_nano(), "mtp.layers.0.eh_proj.weight", None),
        (glm_5_2(), "model.layers.3.self_attn.indexer.wk.weight", None),
        (glm5_next(), "model.language_model.layers.45.eh_proj.weight", None),
        // These names are not skipped, so that the checkpoint is refused for having unused tensors.
        (deepseek_v3(), "model.layers.62.mlp.gate.weight", own("model.layers.62.mlp.gate.weight")),
        (json!({"model_type": "llama"}), "model.layers.32.x", own("model.layers.32.x")),
        (json!({"model_type": "llama"}), "model.visual.x", own("model.visual.x")),
    ] {
        assert_eq!(layout::canonical(&parse(&config), stored), expected);
    }
}

#[test]
fn a_gguf_file_has_permuted_rows_only_in_some_families() {
    let config = |model_type| json!({"model_type": model_type, "gguf": {"architecture": "llama", "type": "Q8_0"}});
    let spec = parse(&config("mixtral"));
    assert!(spec.quantization() == Some("Q8_0") && spec.storage().interleaved_rotary);
    assert!(!parse(&config("olmoe")).storage().interleaved_rotary);
}
