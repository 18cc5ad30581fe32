"""Makes the tiny checkpoints of model/tests/families and model/tests/quantized, and what transformers computes from them.

    pip install torch transformers safetensors tokenizers accelerate compressed-tensors
    python model/scripts/make_references.py [--out DIR] [NAME ...]

Each folder is a random-weight checkpoint in the Hugging Face layout, as transformers saves it or, if it is in PUBLISHED,
as its family's makers publish it. It has a small tokenizer and `reference.safetensors`:

    input_ids  i64 [n, t]
    logits     f32 [n, t, vocab]
    greedy     i64 [n, t + g]               the input and g greedy tokens, end-of-text ignored
    routes     i64 [n, sparse layers, t, k] chosen experts, sorted; absent for a dense model

`coel eval --model DIR --reference DIR/reference.safetensors` compares. The reference is computed in float32 by a model
loaded in float32 from disk: one that was cast to BF16 keeps BF16 rotary tables and is off by 1e-2. Weights are drawn wide,
and a prompt is taken only if none of its decisions (experts, indexed keys, greedy tokens) is closer than TIE_MARGIN to
going the other way, so that another order of additions cannot decide otherwise.

The checkpoints in LONG also get `long.safetensors`: one long `input_ids` [t], and `logits` of every LONG_STEP-th token.

`reference_of(DIR)` works for any checkpoint, not only these; `--model DIR` writes its reference beside its weights.
"""

import argparse
import json
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

ROWS, TOKENS, FOLLOW = 3, 16, 16
# Of a logit, relative to the largest one; float32 in another order of additions is off by some 1e-6.
TIE_MARGIN = 2e-3
# Enough tokens for more than 512 groups of four. Among so many decisions, the closest is necessarily closer.
LONG_TOKENS, LONG_STEP, LONG_TIE_MARGIN = 2250, 150, 2e-5
LONG = ["qwen4-exp", "deepseek-v4", "deepseek-v4-fp4"]
SPECIALS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
VOCAB = 320
TEXT = Path(__file__).resolve().parent.parent / "src" / "tools" / "calibration.txt"

COMMON = dict(
    vocab_size=VOCAB,
    hidden_size=64,
    num_attention_heads=4,
    num_key_value_heads=2,
    num_hidden_layers=2,
    num_experts_per_tok=2,
    max_position_embeddings=128,
    bos_token_id=None,
    eos_token_id=2,
    pad_token_id=0,
)

QWEN3_5 = dict(moe_intermediate_size=32, shared_expert_intermediate_size=32, num_experts=6, head_dim=32,
               linear_num_key_heads=2, linear_num_value_heads=4)
GPT_OSS = dict(intermediate_size=32, num_local_experts=6, head_dim=16, sliding_window=6, rope_theta=1.5e5,
               rope=dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=32, truncate=False))
GEMMA4 = dict(intermediate_size=64, head_dim=16, global_head_dim=32, hidden_size_per_layer_input=0, sliding_window=6,
              tie_word_embeddings=True)
DEEPSEEK_V3 = dict(intermediate_size=64, moe_intermediate_size=32, n_routed_experts=12, n_group=4, topk_group=2,
                   num_experts_per_tok=3, first_k_dense_replace=1, num_key_value_heads=4, q_lora_rank=32,
                   kv_lora_rank=32, qk_nope_head_dim=32, qk_rope_head_dim=16, v_head_dim=16, rope_theta=1e4,
                   rope=dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=32, mscale=1.0,
                             mscale_all_dim=1.0))
KIMI_K2 = dict(DEEPSEEK_V3, n_routed_experts=6, n_group=1, topk_group=1, routed_scaling_factor=2.827, rope_theta=5e4,
               rope=dict(DEEPSEEK_V3["rope"], beta_fast=1.0, beta_slow=1.0))
DELTA_NET = dict(linear_num_key_heads=2, linear_num_value_heads=4, linear_key_head_dim=16, linear_value_head_dim=16)
MROPE = dict(partial_rotary_factor=0.25, mrope_section=[2, 1, 1], mrope_interleaved=True)
# With few index heads, ReLU would leave many keys tied at a score of zero.
QWEN4_EXP = dict(QWEN3_5, **DELTA_NET, num_experts=4, hc_lowrank=32, indexer_n_heads=8, indexer_kv_heads=1,
                 indexer_head_dim=32, ngram_vocab_size_base=50, make_ngram_vocab_size_divisible_by=16,
                 split_ngram_parts=4, rope_theta=1e4, rope=MROPE)
DEEPSEEK_V4 = dict(moe_intermediate_size=32, n_routed_experts=4, num_key_value_heads=1, head_dim=64, qk_rope_head_dim=16,
                   q_lora_rank=32, o_groups=2, o_lora_rank=32, index_n_heads=8, index_head_dim=32, index_topk=2,
                   sliding_window=6, swiglu_limit=1.5, num_hidden_layers=3, compress_ratios=[0, 4, 128], rope_theta=1e4,
                   compress_rope_theta=4e4, rope=dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=32))
NEMOTRON_H = dict(head_dim=16, intermediate_size=64, moe_intermediate_size=32, moe_shared_expert_intermediate_size=64,
                  n_routed_experts=6, mamba_num_heads=6, mamba_head_dim=16, n_groups=3, ssm_state_size=32, chunk_size=8,
                  routed_scaling_factor=2.5)
INDEXED = dict(intermediate_size=64, moe_intermediate_size=32, n_routed_experts=4, n_group=1, topk_group=1,
               num_attention_heads=2, num_key_value_heads=2, q_lora_rank=32, kv_lora_rank=32, qk_nope_head_dim=32,
               qk_rope_head_dim=16, v_head_dim=16, index_n_heads=8, index_head_dim=32, index_topk=6)
GLM5_NEXT = dict(INDEXED, qk_rope_head_dim=0, linear_num_heads=2, linear_head_dim=32, swiglu_limit=1.5,
                 num_hidden_layers=3, mlp_layer_types=["dense", "sparse", "sparse"], hc_sinkhorn_iters=3, hc_eps=0.01)

# Between them: grouped and single heads, head_dim given and derived, each kind of q/k norm, biases, clipping, weights
# normalised or not, tied heads, dense layers first, last and between; sliding windows and rotary scaling that show within
# the 32 tokens of a reference.
FAMILIES = {
    # An epsilon large enough to show, because the residual multiplier changes it.
    "granite-moe": (
        "GraniteMoeConfig",
        dict(intermediate_size=32, num_local_experts=8, num_experts_per_tok=3, rope_theta=1e4, rms_norm_eps=0.01,
             tie_word_embeddings=True, attention_bias=True, embedding_multiplier=1.5, attention_multiplier=0.15,
             residual_multiplier=0.6, logits_scaling=3.0),
    ),
    "granite-hybrid": (
        "GraniteMoeHybridConfig",
        dict(intermediate_size=32, shared_intermediate_size=64, num_local_experts=4, rms_norm_eps=0.01,
             layer_types=["linear_attention", "full_attention"], position_embedding_type="nope", mamba_n_heads=4,
             mamba_n_groups=2, mamba_d_state=16, mamba_chunk_size=8, embedding_multiplier=1.5, attention_multiplier=0.15,
             residual_multiplier=0.6, logits_scaling=3.0),
    ),
    "mixtral": ("MixtralConfig", dict(intermediate_size=32, num_local_experts=8, rope_theta=1e6)),
    "mixtral-wide-heads": (
        "MixtralConfig",
        dict(intermediate_size=32, num_local_experts=6, head_dim=32, num_experts_per_tok=3, rope_theta=1e4,
             tie_word_embeddings=True, sliding_window=128),
    ),
    "qwen3-moe": (
        "Qwen3MoeConfig",
        dict(moe_intermediate_size=32, num_experts=8, intermediate_size=96, head_dim=32, norm_topk_prob=True,
             rope_theta=1e6),
    ),
    "qwen3-moe-dense-first": (
        "Qwen3MoeConfig",
        dict(moe_intermediate_size=32, num_experts=8, intermediate_size=96, head_dim=16, norm_topk_prob=False,
             num_hidden_layers=3, mlp_only_layers=[0], attention_bias=True, tie_word_embeddings=True, rope_theta=1e4),
    ),
    "qwen3-moe-step-2": (
        "Qwen3MoeConfig",
        dict(moe_intermediate_size=32, num_experts=6, intermediate_size=96, head_dim=16, norm_topk_prob=True,
             num_hidden_layers=5, decoder_sparse_step=2, num_attention_heads=2, num_key_value_heads=1,
             tie_word_embeddings=True, rope_theta=1e6),
    ),
    "olmoe": (
        "OlmoeConfig",
        dict(intermediate_size=32, num_experts=8, num_key_value_heads=4, num_experts_per_tok=3, rope_theta=1e4),
    ),
    "olmoe-clipped": (
        "OlmoeConfig",
        dict(intermediate_size=32, num_experts=8, num_key_value_heads=2, norm_topk_prob=True, clip_qkv=0.8,
             attention_bias=True, rope_theta=1e4),
    ),
    "qwen2-moe-normed": (
        "Qwen2MoeConfig",
        dict(moe_intermediate_size=32, shared_expert_intermediate_size=64, num_experts=8, norm_topk_prob=True,
             qkv_bias=False, rope_theta=1e6),
    ),
    "qwen2-moe-step-2": (
        "Qwen2MoeConfig",
        dict(moe_intermediate_size=32, shared_expert_intermediate_size=32, num_experts=8, intermediate_size=96,
             num_hidden_layers=4, decoder_sparse_step=2, mlp_only_layers=[3], norm_topk_prob=False,
             tie_word_embeddings=True, rope_theta=1e4),
    ),
    "mixtral-window": (
        "MixtralConfig",
        dict(intermediate_size=32, num_local_experts=6, rope_theta=1e4, sliding_window=7,
             rope=dict(rope_type="linear", factor=2.5)),
    ),
    "qwen2-moe-windows": (
        "Qwen2MoeConfig",
        dict(moe_intermediate_size=32, shared_expert_intermediate_size=32, num_experts=6, num_hidden_layers=4,
             use_sliding_window=True, sliding_window=5, max_window_layers=3, rope_theta=1e4,
             rope=dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=32)),
    ),
    "qwen3-moe-window": (
        "Qwen3MoeConfig",
        dict(moe_intermediate_size=32, num_experts=6, intermediate_size=96, head_dim=32, norm_topk_prob=True,
             use_sliding_window=True, sliding_window=9, rope_theta=1e6,
             rope=dict(rope_type="yarn", factor=8.0, original_max_position_embeddings=16, attention_factor=0.9,
                       beta_fast=6.0, beta_slow=0.5, truncate=False)),
    ),
    "olmoe-yarn": (
        "OlmoeConfig",
        dict(intermediate_size=32, num_experts=6, rope_theta=1e4,
             rope=dict(rope_type="yarn", factor=None, original_max_position_embeddings=32, mscale=1.5,
                       mscale_all_dim=0.5)),
    ),
    "llama": ("LlamaConfig", dict(intermediate_size=96, rope_theta=1e4)),
    # Of its eight frequencies one is kept, two are interpolated and five are divided by the factor.
    "llama-3": (
        "LlamaConfig",
        dict(intermediate_size=96, rope_theta=1e3,
             rope=dict(rope_type="llama3", factor=8.0, low_freq_factor=1.0, high_freq_factor=6.0,
                       original_max_position_embeddings=48)),
    ),
    "llama-tied": (
        "LlamaConfig",
        dict(intermediate_size=96, head_dim=32, num_key_value_heads=1, num_hidden_layers=3,
             attention_bias=True, tie_word_embeddings=True, rope_theta=1e5),
    ),
    "qwen2": ("Qwen2Config", dict(intermediate_size=96, tie_word_embeddings=True, rope_theta=1e6)),
    "qwen2-windows": (
        "Qwen2Config",
        dict(intermediate_size=64, num_hidden_layers=3, use_sliding_window=True, sliding_window=6, max_window_layers=1,
             rope_theta=1e4),
    ),
    "qwen3": (
        "Qwen3Config",
        dict(intermediate_size=96, head_dim=32, attention_bias=True, use_sliding_window=True, sliding_window=6,
             max_window_layers=1, rope_theta=1e6),
    ),
    "qwen3_5-moe": (
        "Qwen3_5MoeTextConfig",
        dict(QWEN3_5, linear_key_head_dim=16, linear_value_head_dim=16, num_hidden_layers=4, rope_theta=1e4,
             layer_types=["linear_attention", "linear_attention", "full_attention", "linear_attention"],
             rope=dict(partial_rotary_factor=0.25, mrope_section=[2, 1, 1], mrope_interleaved=True)),
    ),
    "qwen3_5-moe-text": (
        "Qwen3_5MoeTextConfig",
        dict(QWEN3_5, linear_key_head_dim=16, linear_value_head_dim=32, linear_num_key_heads=1,
             linear_num_value_heads=3, linear_conv_kernel_dim=3, full_attention_interval=2, tie_word_embeddings=True,
             rope_theta=1e4,
             rope=dict(rope_type="yarn", factor=4.0, original_max_position_embeddings=32, partial_rotary_factor=0.5,
                       mrope_section=[3, 3, 2])),
    ),
    # A limit low enough that both clamps act.
    "gpt-oss": ("GptOssConfig", dict(GPT_OSS, swiglu_limit=1.5)),
    "gpt-oss-mxfp4": ("GptOssConfig", dict(GPT_OSS, intermediate_size=64)),
    "gemma4": (
        "Gemma4TextConfig",
        dict(GEMMA4, enable_moe_block=True, num_experts=6, top_k_experts=2, moe_intermediate_size=32,
             attention_k_eq_v=True, num_global_key_value_heads=1, final_logit_softcapping=4.0, num_hidden_layers=3,
             use_bidirectional_attention="vision"),
    ),
    "gemma4-dense": ("Gemma4TextConfig", dict(GEMMA4, attention_bias=True, tie_word_embeddings=False)),
    # The last two layers attend to the keys and values of the two before them.
    "gemma4-per-layer": (
        "Gemma4TextConfig",
        dict(GEMMA4, intermediate_size=32, num_hidden_layers=6, layer_types=["sliding_attention", "full_attention"] * 3,
             num_key_value_heads=1, hidden_size_per_layer_input=32, vocab_size_per_layer_input=VOCAB,
             num_kv_shared_layers=2, use_double_wide_mlp=True, tie_word_embeddings=False),
    ),
    "gemma4-unified": (
        "Gemma4UnifiedTextConfig",
        dict(intermediate_size=64, head_dim=16, global_head_dim=32, sliding_window=6, attention_k_eq_v=True,
             num_global_key_value_heads=1, final_logit_softcapping=8.0, tie_word_embeddings=False),
    ),
    "deepseek-v3": ("DeepseekV3Config", dict(DEEPSEEK_V3, num_hidden_layers=3)),
    "deepseek-v3-fp8": ("DeepseekV3Config", dict(DEEPSEEK_V3, qk_rope_head_dim=32)),
    "flint": (
        "FlintConfig",
        dict(intermediate_size=32, moe_intermediate_size=32, shared_expert_intermediate_size=64, num_experts=4, head_dim=16,
             num_hidden_layers=4, sliding_window=6, rope_theta=1e4),
    ),
    "glm4-moe": (
        "Glm4MoeConfig",
        dict(intermediate_size=64, moe_intermediate_size=32, n_routed_experts=6, head_dim=32, attention_bias=True,
             use_qk_norm=True, rope_theta=1e4, rope=dict(partial_rotary_factor=0.5)),
    ),
    "glm4-moe-lite": (
        "Glm4MoeLiteConfig",
        dict(intermediate_size=64, moe_intermediate_size=32, n_routed_experts=6, n_shared_experts=2,
             mlp_layer_types=["sparse", "dense"], norm_topk_prob=False, num_key_value_heads=4, q_lora_rank=None,
             kv_lora_rank=64, qk_nope_head_dim=24, qk_rope_head_dim=8, v_head_dim=32, rope_interleave=False,
             rms_norm_eps=0.01, rope_theta=1e4),
    ),
    "hy3": (
        "HYV3Config",
        dict(intermediate_size=64, moe_intermediate_size=32, num_experts=6, num_shared_experts=2, head_dim=32,
             rope_theta=1e4),
    ),
    "qwen3_5": (
        "Qwen3_5TextConfig",
        dict(DELTA_NET, intermediate_size=64, head_dim=32, full_attention_interval=2, rope_theta=1e4, rope=MROPE),
    ),
    "qwen3-next": (
        "Qwen3NextConfig",
        dict(QWEN3_5, linear_key_head_dim=16, linear_value_head_dim=16, full_attention_interval=2, rope_theta=1e4,
             rope=dict(partial_rotary_factor=0.25)),
    ),
    # No matrix of the experts is square, because transformers tells their orientation from their shape.
    "qwen3-vl-moe": (
        "Qwen3VLMoeTextConfig",
        dict(moe_intermediate_size=96, num_experts=3, intermediate_size=96, head_dim=16, rope_theta=1e4,
             rope=dict(mrope_section=[4, 2, 2], mrope_interleaved=True)),
    ),
    # Queries are scaled up from token 6 on, and further every 6 tokens.
    "mistral4": (
        "Mistral4Config",
        dict(DEEPSEEK_V3, n_routed_experts=4, n_group=1, topk_group=1, num_experts_per_tok=2, first_k_dense_replace=0,
             routed_scaling_factor=1.5,
             rope=dict(DEEPSEEK_V3["rope"], factor=16.0, original_max_position_embeddings=6, llama_4_scaling_beta=0.3)),
    ),
    "kimi-k2": ("DeepseekV3Config", KIMI_K2),
    "kimi-k25": ("DeepseekV3Config", KIMI_K2),
    "kimi-k2-int4": ("DeepseekV3Config", KIMI_K2),
    "minimax-m2": (
        "MiniMaxM2Config",
        dict(intermediate_size=32, num_local_experts=6, head_dim=32, rope_theta=1e4, rope=dict(partial_rotary_factor=0.5)),
    ),
    "qwen4-exp": (
        "Qwen4ExpTextConfig",
        dict(QWEN4_EXP, num_hidden_layers=3, full_attention_interval=3, ple_layer_ids=[2], heads_per_ngram=2,
             ple_embed_dim=128, indexer_budget=8, indexer_compress_ratio=4, output_gate_type="sigmoid"),
    ),
    "qwen4-exp-text": (
        "Qwen4ExpTextConfig",
        dict(QWEN4_EXP, num_hidden_layers=3, full_attention_interval=2, ple_layer_ids=[1, 3], ngram_size=2,
             heads_per_ngram=2, ple_conv_kernel_size=3, seed=7, hc_count=2, indexer_budget=6, indexer_compress_ratio=2,
             norm_topk_prob=False, tie_word_embeddings=True),
    ),
    # Both have the default size of an indexer head.
    "qwen4": (
        "Qwen4TextConfig",
        dict(DELTA_NET, intermediate_size=64, head_dim=32, linear_num_key_heads=2, linear_num_value_heads=4,
             full_attention_interval=2, hc_lowrank=32, indexer_n_heads=6, indexer_budget=8, rope_theta=1e4, rope=MROPE),
    ),
    "qwen4-moe": (
        "Qwen4MoeTextConfig",
        dict(QWEN4_EXP, full_attention_interval=2, ple_layer_ids=[1], heads_per_ngram=1, hc_count=2, indexer_n_heads=4,
             indexer_head_dim=256, indexer_budget=12),
    ),
    # Too few Sinkhorn iterations to converge and a large epsilon, so that both show.
    "deepseek-v4": (
        "DeepseekV4Config",
        dict(DEEPSEEK_V4, compress_rate_hca=8, num_hash_layers=2, hc_sinkhorn_iters=3, hc_eps=0.01),
    ),
    # The published ratios, so its last layer compresses nothing before token 128.
    "deepseek-v4-fp4": (
        "DeepseekV4Config",
        dict(DEEPSEEK_V4, num_hash_layers=1, max_position_embeddings=512, rope=dict(DEEPSEEK_V4["rope"], factor=16.0)),
    ),
    "nemotron-h": ("NemotronHConfig", dict(NEMOTRON_H, hybrid_override_pattern="MEM*E-", layer_norm_epsilon=0.01)),
    "nemotron-h-latent": (
        "NemotronHConfig",
        dict(NEMOTRON_H, hybrid_override_pattern="M*EEM", moe_latent_size=32, moe_intermediate_size=96, n_routed_experts=4,
             mamba_num_heads=4, mamba_head_dim=32, n_groups=2, ssm_state_size=16, conv_kernel=3),
    ),
    "deepseek-v32": (
        "DeepseekV32Config",
        dict(INDEXED, first_k_dense_replace=1, rope_theta=1e4, rope=DEEPSEEK_V3["rope"]),
    ),
    "glm-moe-dsa": (
        "GlmMoeDsaConfig",
        dict(INDEXED, num_hidden_layers=4, first_k_dense_replace=2, indexer_types=["full", "full", "shared", "shared"],
             index_topk=7, rms_norm_eps=0.01, rope_theta=1e4),
    ),
    "glm5-next": (
        "Glm5NextTextConfig",
        dict(GLM5_NEXT, layer_types=["linear_attention", "indexed_attention", "linear_attention"], index_kpool=4,
             index_topk=8, rms_norm_eps=0.01),
    ),
    "glm5-next-shared": (
        "Glm5NextTextConfig",
        dict(GLM5_NEXT, layer_types=["linear_attention", "indexed_attention", "indexed_attention"], index_kpool=2,
             indexer_types=["full", "full", "shared"], hc_mult=2, linear_lower_bound=None, linear_num_heads=3,
             linear_conv_kernel_dim=3),
    ),
}

QWEN_VISION = dict(depth=1, hidden_size=8, intermediate_size=8, num_heads=2, patch_size=2, num_position_embeddings=4,
                   out_hidden_size=64)
GLM_VISION = dict(depth=1, hidden_size=8, intermediate_size=8, num_heads=2, patch_size=2, out_hidden_size=64,
                  projection_intermediate_size=8)

# The configurations that wrap a text model, with their vision encoders.
MULTIMODAL: dict[str, tuple[str, dict[str, Any]]] = {
    "qwen3_5-moe": ("Qwen3_5MoeConfig", QWEN_VISION),
    "qwen3_5": ("Qwen3_5Config", QWEN_VISION),
    "qwen3-vl-moe": ("Qwen3VLMoeConfig", dict(QWEN_VISION, deepstack_visual_indexes=[0])),
    "qwen4-exp": ("Qwen4ExpConfig", QWEN_VISION),
    "qwen4": ("Qwen4Config", QWEN_VISION),
    "qwen4-moe": ("Qwen4MoeConfig", QWEN_VISION),
    "glm5-next": ("Glm5NextConfig", GLM_VISION),
    "glm5-next-shared": ("Glm5NextConfig", GLM_VISION),
    "mistral4": (
        "Mistral3Config",
        dict(model_type="pixtral", num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=1,
             head_dim=8, patch_size=2, image_size=8),
    ),
    "kimi-k25": (
        "Kimi_K25Config",
        dict(num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=1, patch_size=2,
             pos_emb_height=2, pos_emb_width=2),
    ),
    "gemma4": (
        "Gemma4Config",
        dict(num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=1, num_key_value_heads=1,
             head_dim=8, patch_size=2, position_embedding_size=4),
    ),
    "gemma4-unified": (
        "Gemma4UnifiedConfig",
        dict(patch_size=2, pooling_kernel_size=1, mm_embed_dim=8, mm_posemb_size=4, output_proj_dims=8),
    ),
}

Tensors = dict[str, torch.Tensor]
Config = dict[str, Any]


def widen(tensors: Tensors, *suffixes: str) -> None:
    """Stores the tensors whose names end in one of `suffixes` as F32."""
    tensors.update({name: tensor.float() for name, tensor in tensors.items() if name.endswith(suffixes)})


def publish_qwen3_5(config: Config, tensors: Tensors) -> None:
    """F32 decay parameters, and a module for multi-token prediction."""
    config["text_config"].update(attn_output_gate=True, mtp_num_hidden_layers=1, mlp_only_layers=[])
    widen(tensors, "A_log", "linear_attn.norm.weight")
    tensors["mtp.norm.weight"] = tensors["model.language_model.norm.weight"].clone()


def publish_gemma4(config: Config, _tensors: Tensors) -> None:
    """The sizes of full attention under the keys that they had before `per_layer_config`."""
    (sizes,) = config["text_config"].pop("per_layer_config").values()
    config["text_config"].update(global_head_dim=sizes["head_dim"],
                                 num_global_key_value_heads=sizes["num_key_value_heads"])


def publish_deepseek(config: Config, tensors: Tensors) -> None:
    """An F32 selection bias, and the start of a layer for multi-token prediction."""
    config.pop("num_mtp_layers", None)
    config.update(num_nextn_predict_layers=1, scoring_func="sigmoid", topk_method="noaux_tc")
    widen(tensors, "e_score_correction_bias")
    for name in ["enorm", "input_layernorm", "shared_head.norm"]:
        tensors[f"model.layers.{config['num_hidden_layers']}.{name}.weight"] = tensors["model.norm.weight"].clone()


def publish_fp8(config: Config, tensors: Tensors) -> None:
    """Projections in E4M3 with a scale per block. Scales have four significant bits, so that the values are exact in the
    BF16 to which transformers converts them."""
    publish_deepseek(config, tensors)
    block = 32
    config["quantization_config"] = dict(quant_method="fp8", fmt="e4m3", activation_scheme="dynamic",
                                         weight_block_size=[block, block])
    for name in [name for name in tensors if "_proj" in name]:
        rows, cols = tensors[name].shape
        blocks = tensors[name].float().view(rows // block, block, cols // block, block)
        fraction, exponent = torch.frexp(blocks.abs().amax(dim=(1, 3)) / 448)
        scales = torch.ldexp((fraction * 16).ceil() / 16, exponent)
        tensors[name] = (blocks / scales[:, None, :, None]).view(rows, cols).to(torch.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = scales


def mxfp4(matrix: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """For each group of 32 columns, 16 bytes of E2M1 pairs and a biased exponent."""
    levels = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
    groups = matrix.float().unflatten(-1, (-1, 32))
    exponents = (groups.abs().amax(dim=-1) / 6).log2().ceil()
    scaled = groups / exponents.exp2()[..., None]
    codes = (scaled.abs()[..., None] - levels).abs().argmin(dim=-1) + 8 * (scaled < 0)
    pairs = codes[..., 0::2] + 16 * codes[..., 1::2]
    return pairs.to(torch.uint8).contiguous(), (exponents + 127).to(torch.uint8).contiguous()


def publish_mxfp4(config: Config, tensors: Tensors) -> None:
    """Experts as `[experts, outputs, groups, 16]` bytes of E2M1 pairs, with a power of two for each group of 32."""
    kept = ["model.layers.*.self_attn", "model.layers.*.mlp.router", "model.embed_tokens", "lm_head"]
    config["quantization_config"] = dict(quant_method="mxfp4", modules_to_not_convert=kept)
    for name in [name for name in tensors if name.endswith(("gate_up_proj", "down_proj"))]:
        tensors[f"{name}_blocks"], tensors[f"{name}_scales"] = mxfp4(tensors.pop(name).transpose(1, 2))


def publish_qwen3_next(config: Config, _tensors: Tensors) -> None:
    """An interval in place of the list of layer types."""
    config["full_attention_interval"] = config.pop("layer_types").index("full_attention") + 1


def publish_qwen3_vl(config: Config, tensors: Tensors) -> None:
    """Experts as `[experts, inputs, outputs]`, as transformers 4 saved them."""
    config["transformers_version"] = "4.57.0.dev0"
    text = config["text_config"]
    text.update(num_experts=text.pop("num_local_experts", text.get("num_experts")), norm_topk_prob=True)
    tensors.update({name: tensor.transpose(1, 2).contiguous() for name, tensor in tensors.items() if ".experts." in name})


def publish_kimi(config: Config, tensors: Tensors) -> None:
    """DeepSeek-V3 under another `model_type`, without a layer for multi-token prediction."""
    text = config.get("text_config", config)
    text.pop("num_mtp_layers", None)
    text.update(model_type="kimi_k2", architectures=["DeepseekV3ForCausalLM"], num_nextn_predict_layers=0,
                scoring_func="sigmoid", topk_method="noaux_tc")
    widen(tensors, "e_score_correction_bias")
    if text is not config:
        config["architectures"] = ["KimiK25ForConditionalGeneration"]
        # Saving applies a renaming that is meant for the vision encoder to the text model too.
        for name in list(tensors):
            published = name.removeprefix("model.").replace("language_model.model.blocks.", "language_model.model.layers.")
            tensors[published] = tensors.pop(name)


def publish_kimi_int4(config: Config, tensors: Tensors) -> None:
    """Experts as compressed-tensors packs them: eight 4-bit integers in an I32, with a scale for each group of 32. Scales have
    four significant bits, as in `publish_fp8`."""
    publish_kimi(config, tensors)
    weights = dict(type="int", num_bits=4, strategy="group", group_size=32, symmetric=True, dynamic=False)
    config["quantization_config"] = dict(
        quant_method="compressed-tensors", format="pack-quantized", quantization_status="compressed",
        config_groups=dict(group_0=dict(targets=["Linear"], weights=weights)),
        ignore=["lm_head", "re:.*self_attn.*", "re:.*shared_experts.*", r"re:.*mlp\.(gate|up|gate_up|down)_proj.*"],
    )
    for name in [name for name in tensors if ".experts." in name]:
        tensors[f"{name}_shape"] = torch.tensor(tensors[name].shape, dtype=torch.int32)
        groups = tensors.pop(name).float().unflatten(-1, (-1, 32))
        fraction, exponent = torch.frexp(groups.abs().amax(dim=-1) / 8)
        scales = torch.ldexp((fraction * 16).ceil() / 16, exponent)
        codes = ((groups / scales[..., None]).round().clamp(-8, 7) + 8).flatten(-2).to(torch.uint8)
        tensors[f"{name}_packed"] = (codes[:, 0::2] + 16 * codes[:, 1::2]).contiguous().view(torch.int32)
        tensors[f"{name}_scale"] = scales.bfloat16()


def publish_minimax(config: Config, tensors: Tensors) -> None:
    """`rotary_dim`, and an F32 router."""
    rope = config.pop("rope_parameters")
    config.pop("partial_rotary_factor", None)
    config.update(rope_theta=rope["rope_theta"], rotary_dim=int(config["head_dim"] * rope["partial_rotary_factor"]),
                  scoring_func="sigmoid", use_routing_bias=True, use_qk_norm=True, qk_norm_type="per_layer")
    widen(tensors, "e_score_correction_bias", "gate.weight")


def publish_qwen4_exp(config: Config, tensors: Tensors) -> None:
    """Indexed layers named `full_attention`, and the n-gram table in shards."""
    text = config["text_config"]
    text["layer_types"] = [kind.replace("indexed", "full") for kind in text["layer_types"]]
    text["full_attention_interval"] = text["layer_types"].index("full_attention") + 1
    for name in [name for name in tensors if name.endswith("ngram_embedding.weight")]:
        for index, shard in enumerate(tensors.pop(name).chunk(text["split_ngram_parts"])):
            tensors[name.replace(".weight", f".shard_{index}.weight")] = shard.clone()


def publish_deepseek_v4(_config: Config, tensors: Tensors) -> None:
    """The names that saving does not restore, F32 for the small tensors, and the start of an MTP module."""
    for name in list(tensors):
        published = name.removeprefix("model.").replace("embed_tokens", "embed").replace("hc_head.hc_", "hc_head_")
        tensors[published.replace("attn.norm.", "attn.kv_norm.")] = tensors.pop(name)
    widen(tensors, "_fn", "_base", "_scale", "attn_sink", "ape", "gate.bias")
    tensors["mtp.0.norm.weight"] = tensors["norm.weight"].clone()


def publish_deepseek_v4_fp4(config: Config, tensors: Tensors) -> None:
    """DeepSeek's own keys, MXFP4 experts, and other projections in E4M3 with a power of two per block."""
    publish_deepseek_v4(config, tensors)
    block = 128
    rates, rope = config.pop("compress_rates"), config.pop("rope_parameters")["compress"]
    config.update(
        compress_ratios=[rates.get(kind, 0) for kind in config.pop("layer_types")] + [0],
        num_hash_layers=config.pop("mlp_layer_types").count("hash_moe"),
        qk_rope_head_dim=int(config["head_dim"] * config.pop("partial_rotary_factor")),
        rope_scaling=dict(type="yarn", factor=rope["factor"], beta_fast=32, beta_slow=1,
                          original_max_position_embeddings=rope["original_max_position_embeddings"]),
        topk_method="noaux_tc",
        expert_dtype="fp4",
        quantization_config=dict(quant_method="fp8", fmt="e4m3", scale_fmt="ue8m0", activation_scheme="dynamic",
                                 weight_block_size=[block, block]),
    )
    for name, tensor in list(tensors.items()):
        if ".experts." in name:
            pairs, exponents = mxfp4(tensor)
            tensors[name] = pairs.flatten(-2).view(torch.int8)
        elif any(part in name for part in (".wq_", ".wo_", ".attn.wkv.", ".shared_experts.")):
            rows, cols = tensor.shape
            blocks = tensor.float().view(math.ceil(rows / block), min(rows, block), -1, min(cols, block))
            powers = (blocks.abs().amax(dim=(1, 3)) / 448).log2().ceil()
            # Random blocks would all get the same scale.
            powers += torch.arange(powers.numel()).view_as(powers)
            tensors[name] = (blocks / powers.exp2()[:, None, :, None]).view(rows, cols).to(torch.float8_e4m3fn)
            exponents = (powers + 127).to(torch.uint8)
        else:
            continue
        tensors[name.replace(".weight", ".scale")] = exponents.view(torch.float8_e8m0fnu)


def publish_nemotron_h(config: Config, tensors: Tensors) -> None:
    """A pattern in place of the list of layer types, and F32 for the router's bias and the scan's parameters."""
    letters = {"linear_attention": "M", "moe": "E", "full_attention": "*", "mlp": "-"}
    pattern = "".join(letters[kind] for kind in config.pop("layers_block_type"))
    config.update(hybrid_override_pattern=pattern, num_hidden_layers=len(pattern))
    del config["time_step_limit"]
    widen(tensors, "e_score_correction_bias", "A_log", "mixer.D")


def publish_granite_hybrid(config: Config, _tensors: Tensors) -> None:
    """The names of layer types and the keys of transformers 4."""
    config["layer_types"] = ["mamba" if kind == "linear_attention" else "attention" for kind in config["layer_types"]]
    config["rope_theta"] = config.pop("rope_parameters")["rope_theta"]
    del config["time_step_limit"]


def publish_flint(config: Config, tensors: Tensors) -> None:
    """The keys that llama.cpp's converter reads, and a selection bias that is turned off."""
    full = [layer for layer, kind in enumerate(config["layer_types"]) if kind == "full_attention"]
    config.update(no_rope_layer_indices=full, router_expert_bias=False, score_function="sigmoid")
    for name in [name for name in tensors if name.endswith("mlp.gate.weight")]:
        tensors[name.replace(".weight", ".expert_bias")] = torch.arange(float(len(tensors[name])))


def publish_gemma4_per_layer(_config: Config, tensors: Tensors) -> None:
    """Unused projections of keys and values in a layer that shares them."""
    for module in ["k_proj", "v_proj", "k_norm"]:
        tensors[f"model.layers.4.self_attn.{module}.weight"] = tensors[f"model.layers.0.self_attn.{module}.weight"].clone()


# What turns a saved checkpoint into the form in which its family is published.
PUBLISHED: dict[str, Callable[[Config, Tensors], None]] = {
    "qwen3_5-moe": publish_qwen3_5,
    "gemma4": publish_gemma4,
    "gemma4-unified": publish_gemma4,
    "granite-hybrid": publish_granite_hybrid,
    "flint": publish_flint,
    "gemma4-per-layer": publish_gemma4_per_layer,
    "deepseek-v3": publish_deepseek,
    "glm4-moe": publish_deepseek,
    "deepseek-v3-fp8": publish_fp8,
    "gpt-oss-mxfp4": publish_mxfp4,
    "qwen3_5": publish_qwen3_5,
    "qwen3-next": publish_qwen3_next,
    "qwen3-vl-moe": publish_qwen3_vl,
    "kimi-k2": publish_kimi,
    "kimi-k25": publish_kimi,
    "kimi-k2-int4": publish_kimi_int4,
    "minimax-m2": publish_minimax,
    "qwen4-exp": publish_qwen4_exp,
    "qwen4-moe": publish_qwen4_exp,
    "deepseek-v4": publish_deepseek_v4,
    "deepseek-v4-fp4": publish_deepseek_v4_fp4,
    "nemotron-h": publish_nemotron_h,
    "deepseek-v32": publish_deepseek,
}
QUANTIZED = ["deepseek-v3-fp8", "deepseek-v4-fp4", "gpt-oss-mxfp4", "kimi-k2-int4"]


def train_tokenizer() -> Tokenizer:
    """Byte-level BPE over the repository's own calibration text."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(vocab_size=VOCAB, special_tokens=SPECIALS, initial_alphabet=alphabet,
                                  show_progress=False)
    tokenizer.train_from_iterator(TEXT.read_text().splitlines(keepends=True), trainer)
    return tokenizer


def draw_weights(model: torch.nn.Module, seed: int) -> None:
    """Random weights wide enough that no two choices are alike: rows keep their size from layer to layer."""
    generator = torch.Generator().manual_seed(seed)
    family = model.config.model_type
    drawn = ("bias", "layer_scalar", "tid2eid")
    buffers = [(name, buffer) for name, buffer in model.named_buffers() if name.endswith(drawn)]
    for name, parameter in sorted([*model.named_parameters(), *buffers]):
        values = torch.randn(parameter.shape, generator=generator)
        if "norm" in name and family.startswith(("qwen3_5", "qwen3_next", "qwen4")) and "linear_attn" not in name:
            # Stored as offsets from 1.
            values = 0.3 * values
        elif "q_norm" in name and family.startswith("gemma4"):
            # Its scores are not divided by the root of the head size.
            values = 0.4 + 0.1 * values
        elif "norm" in name or name.endswith(("per_expert_scale", "hc.scale", "hc_scale", "mixer.D", "mamba.D")):
            values = 1 + 0.3 * values
        elif name.endswith("tid2eid"):
            order = torch.rand(len(parameter), model.config.n_routed_experts, generator=generator).argsort(dim=-1)
            values = order[:, :parameter.shape[1]]
        elif "ngram_embedding" in name or (name.endswith("sinks") and family == "deepseek_v4"):
            values = 0.8 * values
        elif "input_mix_weight_down" in name or "block_inject_weight" in name:
            # Their products are divided by the number of streams.
            values = values * 4 / math.sqrt(parameter.shape[-1])
        elif name.endswith("router.scale"):
            values = 8 + 2 * values
        elif name.endswith("layer_scalar"):
            values = 0.8 + 0.1 * values
        elif name.endswith("forget_gate.A_log"):
            values = 0.4 * values
        elif name.endswith("forget_gate.dt_bias"):
            # From channels that forget at once to channels that remember every token.
            values = 2 * values - 3
        elif name.endswith("compress_ape"):
            values = 0.8 * values
        elif name.endswith("A_log"):
            # From heads that forget within two tokens to heads that remember all of them.
            values = 1.5 * values - 1.5
        elif name.endswith("sinks"):
            values = 3 + values
        elif family == "gpt_oss" and name.endswith(("gate_up_proj", "down_proj")):
            # These are `[experts, inputs, outputs]`.
            values = values * 1.2 / math.sqrt(parameter.shape[-2])
        elif name.endswith("bias"):
            values = 0.3 * values
        elif "embed_tokens" in name or name == "model.embeddings.weight":
            # Wide ones that are also the head would make every token follow itself. Gemma scales them up.
            values = values * (0.15 if model.config.tie_word_embeddings or family.startswith("gemma4") else 1.0)
        else:
            # Sharp attention and a sharp router; the rest keeps variance.
            gain = 2.0 if any(part in name for part in ("q_proj", "k_proj", "mlp.gate.", "lm_head")) else 1.2
            values = values * gain / math.sqrt(parameter.shape[-1])
        with torch.no_grad():
            parameter.copy_(values)


def make_checkpoint(name: str, folder: Path) -> None:
    """A checkpoint as `save_pretrained` writes it, in BF16."""
    kind, fields = FAMILIES[name]
    fields = {**COMMON, **fields}
    if "rope_theta" in fields:
        fields["rope_parameters"] = {"rope_type": "default", "rope_theta": fields.pop("rope_theta"),
                                     **fields.pop("rope", {})}
    if not hasattr(getattr(transformers, kind), "num_experts_per_tok"):
        del fields["num_experts_per_tok"]
    config = getattr(transformers, kind)(**fields)
    if name in MULTIMODAL:
        outer, vision = MULTIMODAL[name]
        extra: Config = dict(tie_word_embeddings=config.tie_word_embeddings)
        if name == "kimi-k25":
            extra["projection_hidden_size"] = 8
        config = getattr(transformers, outer)(text_config=config, vision_config=vision, **extra)
        model = transformers.AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
    else:
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    draw_weights(model, seed=sum(map(ord, name)))
    # Multimodal checkpoints other than Kimi's, GLM's and Mistral's are published as transformers holds them.
    is_fused = name in MULTIMODAL and not name.startswith(("kimi", "glm", "mistral"))
    model.to(torch.bfloat16).save_pretrained(folder, save_original_format=not is_fused)
    if name in PUBLISHED:
        keys, tensors = json.loads((folder / "config.json").read_text()), load_file(folder / "model.safetensors")
        tensors = {name: tensor.clone() for name, tensor in tensors.items()}
        PUBLISHED[name](keys, tensors)
        (folder / "config.json").write_text(json.dumps(keys, indent=2, sort_keys=True) + "\n")
        save_file(tensors, folder / "model.safetensors", metadata={"format": "pt"})
    (folder / "generation_config.json").unlink(missing_ok=True)
    train_tokenizer().save(str(folder / "tokenizer.json"))
    words = {"eos_token": SPECIALS[2], "pad_token": SPECIALS[0], "tokenizer_class": "PreTrainedTokenizerFast"}
    (folder / "tokenizer_config.json").write_text(json.dumps(words, indent=2) + "\n")


def gap(scores: torch.Tensor, k: int) -> float:
    """How far the k-th score of the closest row is above the next, relative to the largest finite score."""
    if k >= scores.shape[-1]:
        return math.inf
    best = scores.sort(dim=-1, descending=True).values
    return float((best[:, k - 1] - best[:, k]).min() / scores[scores.isfinite()].abs().max())


def selection_gap(scores: torch.Tensor, k: int) -> float:
    """The `gap` of an indexer's scores, over the queries that see more than `k` keys."""
    return min((gap(row[None], k) if row[row.isfinite()].any() else 0.0
                for row in scores.flatten(0, -2) if row.isfinite().sum() > k), default=math.inf)


def routing(router: Any, inputs: tuple[torch.Tensor, ...], output: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, float]:
    """The experts that a router chose, sorted, and the margin of its closest decision."""
    scores, _weights, chosen = output
    margin = math.inf
    if hasattr(router, "tid2eid"):
        return chosen.sort(dim=-1).values, margin
    if hasattr(router, "score_fn"):
        scores = router.score_fn(scores) + router.e_score_correction_bias
    elif type(router).__name__.startswith(("MiniMax", "HYV3")):
        # Its selection bias is an argument.
        scores = scores.sigmoid() + inputs[1]
    elif hasattr(router, "per_expert_scale"):
        # Gemma's router returns probabilities.
        scores = scores.log() - scores.log().mean(dim=-1, keepdim=True)
    elif hasattr(router, "e_score_correction_bias"):
        grouped = (scores.sigmoid() + router.e_score_correction_bias).unflatten(-1, (router.num_group, -1))
        totals = grouped.topk(2).values.sum(dim=-1)
        margin = gap(totals, router.topk_group)
        dropped = totals < totals.topk(router.topk_group).values[:, -1:]
        scores = grouped.masked_fill(dropped[..., None], -math.inf).flatten(-2)
    return chosen.sort(dim=-1).values, min(margin, gap(scores, chosen.shape[-1]))


class Reference:
    """A checkpoint in float32, watched while it computes."""

    def __init__(self, folder: Path):
        keys = json.loads((folder / "config.json").read_text())
        loader, config = transformers.AutoModelForCausalLM, None
        if keys["model_type"] in ("kimi_k25", "qwen3_vl_moe", "glm5_next", "mistral3"):
            loader = transformers.AutoModelForImageTextToText
        elif keys["model_type"] == "kimi_k2":
            config = transformers.DeepseekV3Config.from_dict({**keys, "model_type": "deepseek_v3"})
        model, loaded = loader.from_pretrained(
            folder, dtype=torch.float32, attn_implementation="eager", experts_implementation="eager",
            output_loading_info=True, config=config,
        )
        if loaded["missing_keys"]:
            raise SystemExit(f"{folder}: transformers did not find {sorted(loaded['missing_keys'])}")
        # Dequantized weights arrive in BF16, and a model from compressed-tensors refuses its own `float`.
        self.model = torch.nn.Module.float(model).eval()
        self.seen: list[tuple[torch.Tensor, float]] = []
        for router in [module for module in self.model.modules() if type(module).__name__.endswith("Router")]:
            router.register_forward_hook(lambda *call: self.seen.append(routing(*call)))

    @torch.no_grad()
    def run(self, tokens: list[int]):
        """Logits [t, vocab], routes [sparse layers, t, k] or None, and the closest margin of a router or indexer."""
        self.seen.clear()
        code = sys.modules[type(self.model).__module__]
        select = getattr(code, "select_topk_indices", None)
        with mock.patch.object(code, "select_topk_indices", wraps=select, create=True) as selections:
            logits = self.model(torch.tensor([tokens]), use_cache=False).logits[0]
        routes = [chosen for chosen, _ in self.seen]
        margins = [margin for _, margin in self.seen] + [selection_gap(*call.args) for call in selections.call_args_list]
        margin = min(margins, default=math.inf)
        return logits, torch.stack(routes) if routes else None, margin

    def row(self, tokens: list[int], follow: int):
        """One row of a reference and the margin of its closest decision, or as far as the first near-tie."""
        logits, routes, margin = self.run(tokens)
        greedy, last = list(tokens), logits
        while margin >= TIE_MARGIN and len(greedy) < len(tokens) + follow:
            best = last[-1].topk(2).values
            margin = min(margin, ((best[0] - best[1]) / last[-1].abs().max()).item())
            greedy.append(int(last[-1].argmax()))
            last, _, closest = self.run(greedy)
            margin = min(margin, closest)
        return logits, routes, greedy, margin


def reference_of(folder: Path, rows: int = ROWS, tokens: int = TOKENS, follow: int = FOLLOW):
    """The tensors of a reference on random prompts without near-ties, and the margin of the closest decision."""
    reference = Reference(folder)
    config = reference.model.config.get_text_config()
    generator = torch.Generator().manual_seed(1)
    found, margins, tried = [], [], 0
    while len(found) < rows:
        tried += 1
        if tried > 4000:
            raise SystemExit(f"{folder}: every prompt has a near-tie")
        prompt = torch.randint(len(SPECIALS), config.vocab_size, (tokens,), generator=generator).tolist()
        if getattr(config, "ple_layer_ids", None) and found:
            # An n-gram does not reach back over an end of text.
            prompt[tokens // 3] = int(torch.tensor(config.eos_token_id).flatten()[0])
        logits, routes, greedy, margin = reference.row(prompt, follow)
        if margin >= TIE_MARGIN and len(set(greedy[tokens:])) > follow // 3:
            found.append((prompt, logits, routes, greedy))
            margins.append(margin)
    prompts, logits, routes, greedy = zip(*found)
    tensors = {
        "input_ids": torch.tensor(prompts),
        "logits": torch.stack(logits),
        "greedy": torch.tensor(greedy),
    }
    if routes[0] is not None:
        tensors["routes"] = torch.stack(routes)
    return tensors, min(margins), tried


def long_reference_of(folder: Path) -> Tensors:
    """Some of the logits of one long random prompt."""
    reference, generator = Reference(folder), torch.Generator().manual_seed(1)
    for _ in range(100):
        prompt = torch.randint(VOCAB, (LONG_TOKENS,), generator=generator)
        logits, _, margin = reference.run(prompt.tolist())
        if margin >= LONG_TIE_MARGIN:
            return {"input_ids": prompt, "logits": logits[LONG_STEP - 1::LONG_STEP].contiguous()}
    raise SystemExit(f"{folder}: every long prompt has a near-tie")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(FAMILIES)}; all of them by default")
    parser.add_argument("--out", type=Path, help="where the folders go, instead of model/tests/*")
    parser.add_argument("--model", type=Path, help="only write the reference of this checkpoint, beside its weights")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    folders = [arguments.model] if arguments.model else []
    for name in [] if arguments.model else arguments.names or FAMILIES:
        usual = Path(__file__).resolve().parent.parent / "tests" / ("quantized" if name in QUANTIZED else "families")
        folder = (arguments.out or usual) / name
        folder.mkdir(parents=True, exist_ok=True)
        make_checkpoint(name, folder)
        folders.append(folder)
    for folder in folders:
        tensors, margin, tried = reference_of(folder)
        save_file(tensors, folder / "reference.safetensors")
        if folder.name in LONG and not arguments.model:
            save_file(long_reference_of(folder), folder / "long.safetensors")
        size = sum(path.stat().st_size for path in folder.iterdir())
        largest = tensors["logits"].abs().max().item()
        print(f"{folder.name}: {size} bytes, margin {margin:.4f}, {tried} prompts tried, largest logit {largest:.2f}", flush=True)


if __name__ == "__main__":
    main()
