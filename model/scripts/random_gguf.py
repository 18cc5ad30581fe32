"""Writes a GGUF file with the shape of a published model, a few layers and random weights. Useful for speed only.

    python model/scripts/random_gguf.py qwen3.6-35b-a3b qwen.gguf --layers 4
    coel bench --model qwen.gguf --llama-bench llama-bench

Needs numpy and llama.cpp's `gguf` package; for DeepSeek-V4, put a checkout's `gguf-py` on PYTHONPATH.

Qwen3.6 and Qwen3-Coder-Next have the types of a Q4_K_M file, and Qwen1.5
is Q4_0. gpt-oss and DeepSeek-V4 have MXFP4 experts and Q8_0 elsewhere. Four layers include every kind of layer, and
three do in DeepSeek-V4, at 3.6 GB each. `tiny-N` is no published model: it has N experts of 13 kB in each layer.
`qwen3.6-small` has Qwen3.6's kinds of layers at a fraction of their size, for counting cached tokens.
`qwen3.6-quarter` has a quarter of its weights, and as many rows for each expert in a prefill.
Nemotron 3 Nano has the types of a Q4_K_M file too, which are mostly Q5_0 and Q8_0 at its widths. Its first seven
layers, 3 GB in all, have about the proportions of the whole model.
GLM-4.7-Flash is mostly Q4_K and Q6_K. Its one dense layer is left out unless all 47 layers are written.
`dense-27b` is no published model either: it has 27 billion weights in Qwen3's layers, with the types of Q4_K_M.
Weights have zero mean and embeddings are large, so tokens spread evenly over the experts.
"""

import argparse
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
from gguf import GGML_QUANT_SIZES, ExpertGatingFuncType, GGMLQuantizationType, GGUFWriter, RopeScalingType

Kind = Literal["F32", "I32", "Q4_0", "Q5_0", "Q4_K", "Q6_K", "Q8_0", "MXFP4", "IQ3_XXS", "BF16"]
RNG = np.random.default_rng(1)


def half(value: float) -> np.ndarray:
    return np.frombuffer(np.float16(value).tobytes(), np.uint8)


def stored_bytes(kind: Kind, shape: tuple[int, ...]) -> int:
    cols, size = GGML_QUANT_SIZES[GGMLQuantizationType[kind]]
    return int(math.prod(shape) // cols * size)


def blocks(kind: Kind, shape: tuple[int, ...], spread: float) -> np.ndarray:
    """Random blocks whose values have a standard deviation of about `spread`."""
    cols, size = GGML_QUANT_SIZES[GGMLQuantizationType[kind]]
    count = math.prod(shape) // cols
    words = RNG.bit_generator.random_raw(-(-count * size // 8))
    data = np.asarray(words).view(np.uint8)[: count * size].reshape(count, size)
    if kind == "Q4_K":
        # Every scale and minimum has the code 1.
        data[:, :2], data[:, 2:4] = half(spread / 4.6), half(7.5 * spread / 4.6)
        data[:, 4:12], data[:, 12:16] = 1, 0x11
    elif kind == "Q6_K":
        data[:, 192:208], data[:, 208:] = (np.array([1, 255] * 8, np.uint8), half(spread / 18.5))
    elif kind in ("Q4_0", "Q5_0"):
        # The codes have a mean of -0.5, so the scales alternate in sign.
        scale = spread / (4.6 if kind == "Q4_0" else 9.2)
        data[::2, :2], data[1::2, :2] = half(scale), half(-scale)
    elif kind == "Q8_0":
        data[:, :2] = half(spread / 74)
    elif kind == "IQ3_XXS":
        data[:, :2] = half(spread / 150)
    elif kind == "BF16":
        # Random signs and mantissas, with one exponent.
        bits = data.view(np.uint16)
        bits &= 0x807F
        bits |= (127 + round(math.log2(spread / 1.5))) << 7
    else:
        data[:, 0] = 128 + round(math.log2(spread / 5.9))
    return data.reshape(*shape[:-1], -1)


class Model:
    """Collects tensors, and generates them one at a time as the file is written."""

    def __init__(self, path: str, architecture: str, layers: int, hidden: int, vocab: int) -> None:
        self.writer: Any = GGUFWriter(path, architecture)
        self.tensors: list[tuple[str, Kind, tuple[int, ...], float, float]] = []
        self.writer.add_block_count(layers)
        self.writer.add_embedding_length(hidden)
        self.writer.add_layer_norm_rms_eps(1e-5)
        self.add_tokenizer(vocab)

    def add_tokenizer(self, vocab: int) -> None:
        """Byte-level BPE with one merge, padded to `vocab` tokens."""
        visible = [*range(33, 127), *range(161, 173), *range(174, 256)]
        tokens = [chr(code) for code in [*visible, *range(256, 512 - len(visible))]] + ["th", "<|endoftext|>"]
        end = len(tokens) - 1
        tokens += [f"t{index}" for index in range(len(tokens), vocab)]
        self.writer.add_tokenizer_model("gpt2")
        self.writer.add_tokenizer_pre("qwen2")
        self.writer.add_token_list(tokens)
        self.writer.add_token_types([3 if index == end else 1 for index in range(vocab)])
        self.writer.add_token_merges(["t h"])
        self.writer.add_bos_token_id(end)
        self.writer.add_eos_token_id(end)

    def add(self, name: str, kind: Kind, *shape: int, spread: float = 0.008, mean: float = 0.0) -> None:
        self.tensors.append((name, kind, shape, spread, mean))

    def retype(self, kind: Kind) -> None:
        """Gives every quantized tensor this type, if its rows are whole blocks of it."""
        cols, _ = GGML_QUANT_SIZES[GGMLQuantizationType[kind]]
        for index, (name, old, shape, spread, mean) in enumerate(self.tensors):
            if old not in ("F32", "I32") and shape[-1] % cols == 0:
                self.tensors[index] = (name, kind, shape, spread, mean)

    @property
    def size(self) -> int:
        return sum(stored_bytes(kind, shape) for _, kind, shape, _, _ in self.tensors)

    def add_norm(self, name: str, width: int) -> None:
        self.add(f"{name}.weight", "F32", width, mean=1.0)

    def add_embedding_and_head(self, embedding: Kind, head: Kind, vocab: int, hidden: int) -> None:
        self.add("token_embd.weight", embedding, vocab, hidden, spread=2.0)
        self.add_norm("output_norm", hidden)
        self.add("output.weight", head, vocab, hidden)

    def write(self) -> None:
        for name, kind, shape, _, _ in self.tensors:
            raw = GGMLQuantizationType[kind]
            self.writer.add_tensor_info(name, shape, np.dtype(np.float32), stored_bytes(kind, shape), raw)
        self.writer.write_header_to_file()
        self.writer.write_kv_data_to_file()
        self.writer.write_ti_data_to_file()
        for _, kind, shape, spread, mean in self.tensors:
            if kind == "F32":
                self.writer.write_tensor_data(RNG.normal(mean, spread, shape).astype(np.float32))
            elif kind == "I32":
                # Each row has distinct integers below `spread`.
                order = RNG.random((shape[0], int(spread))).argsort()
                self.writer.write_tensor_data(order[:, : shape[1]].astype(np.int32))
            else:
                self.writer.write_tensor_data(blocks(kind, shape, spread))
        self.writer.close()


def add_attention_keys(writer: Any, heads: int, kv_heads: int | list[int], head_dim: int) -> None:
    writer.add_head_count(heads)
    writer.add_head_count_kv(kv_heads)
    writer.add_key_length(head_dim)
    writer.add_value_length(head_dim)


def qwen(architecture: str, path: str, layers: int, vocab: int, *, size: str = "full") -> Model:
    hidden, width, is_next = 2048, 512, architecture == "qwen3next"
    experts, used, theta = (512, 10, 5e6) if is_next else (256, 8, 1e7)
    heads, head, key_heads, state = 16, 256, 16, 128
    if size == "quarter":
        hidden, experts, used, heads, key_heads = 1024, 128, 4, 8, 8
    elif size == "small":
        hidden, width, experts, used, heads, head, key_heads, state = 256, 256, 16, 2, 4, 64, 4, 32
    value_heads = 2 * key_heads
    inner = value_heads * state
    model = Model(path, architecture, layers, hidden, vocab)
    writer = model.writer
    writer.add_file_type(15)  # Q4_K_M
    add_attention_keys(writer, heads, 2, head)
    writer.add_rope_freq_base(theta)
    writer.add_rope_dimension_count(64)
    if not is_next:
        writer.add_rope_dimension_sections([11, 11, 10, 0])
    writer.add_expert_count(experts)
    writer.add_expert_used_count(used)
    writer.add_expert_feed_forward_length(width)
    writer.add_expert_shared_feed_forward_length(width)
    writer.add_ssm_conv_kernel(4)
    writer.add_ssm_state_size(state)
    writer.add_ssm_group_count(key_heads)
    writer.add_ssm_time_step_rank(value_heads)
    writer.add_ssm_inner_size(inner)
    writer.add_full_attention_interval(4)
    model.add_embedding_and_head("Q4_K", "Q6_K", vocab, hidden)
    for layer in range(layers):
        at = f"blk.{layer}."
        # Q4_K_M gives some tensors of half of the layers more bits.
        more: Kind = "Q6_K" if layer % 2 else "Q4_K"
        model.add_norm(at + "attn_norm", hidden)
        model.add_norm(at + "post_attention_norm", hidden)
        if layer % 4 == 3:
            model.add(at + "attn_q.weight", "Q4_K", 2 * heads * head, hidden)
            model.add(at + "attn_k.weight", "Q4_K", 2 * head, hidden)
            model.add(at + "attn_v.weight", more, 2 * head, hidden)
            model.add(at + "attn_output.weight", "Q4_K", hidden, heads * head)
            model.add_norm(at + "attn_q_norm", head)
            model.add_norm(at + "attn_k_norm", head)
        else:
            model.add(at + "attn_qkv.weight", more, 2 * inner, hidden)
            model.add(at + "attn_gate.weight", "Q4_K", inner, hidden)
            model.add(at + "ssm_conv1d.weight", "F32", 2 * inner, 4, spread=0.3)
            model.add(at + "ssm_dt.bias", "F32", value_heads, mean=-2.0)
            model.add(at + "ssm_a", "F32", value_heads, mean=-0.5)
            for name, rows in [("ba", 2 * value_heads)] if is_next else [("alpha", value_heads), ("beta", value_heads)]:
                model.add(f"{at}ssm_{name}.weight", "Q4_K", rows, hidden)
            model.add_norm(at + "ssm_norm", state)
            model.add(at + "ssm_out.weight", "Q4_K", hidden, inner)
        model.add(at + "ffn_gate_inp.weight", "F32", experts, hidden)
        model.add(at + "ffn_gate_inp_shexp.weight", "F32", hidden)
        for suffix, count in (("exps", [experts]), ("shexp", [])):
            model.add(f"{at}ffn_gate_{suffix}.weight", "Q4_K", *count, width, hidden)
            model.add(f"{at}ffn_up_{suffix}.weight", "Q4_K", *count, width, hidden)
            model.add(f"{at}ffn_down_{suffix}.weight", more, *count, hidden, width)
    return model


def plain_moe(
    model: Model, kind: Kind, layers: int, vocab: int, hidden: int, *, keys: int, count: int, used: int, width: int
) -> None:
    """Adds the tensors that Qwen1.5-MoE and Qwen3-MoE share, with `count` experts of this `width` in each layer."""
    model.writer.add_rope_freq_base(1e6)
    model.writer.add_expert_count(count)
    model.writer.add_expert_used_count(used)
    model.writer.add_expert_feed_forward_length(width)
    model.add_embedding_and_head(kind, kind, vocab, hidden)
    for layer in range(layers):
        at = f"blk.{layer}."
        model.add_norm(at + "attn_norm", hidden)
        model.add_norm(at + "ffn_norm", hidden)
        for name, rows in (("q", hidden), ("k", keys), ("v", keys), ("output", hidden)):
            model.add(f"{at}attn_{name}.weight", kind, rows, hidden)
        model.add(at + "ffn_gate_inp.weight", "F32", count, hidden)
        model.add(at + "ffn_gate_exps.weight", kind, count, width, hidden)
        model.add(at + "ffn_up_exps.weight", kind, count, width, hidden)
        model.add(at + "ffn_down_exps.weight", kind, count, hidden, width)


def qwen15(path: str, layers: int, vocab: int) -> Model:
    hidden, shared = 2048, 5632
    model = Model(path, "qwen2moe", layers, hidden, vocab)
    add_attention_keys(model.writer, 16, 16, 128)
    model.writer.add_feed_forward_length(shared)
    model.writer.add_expert_shared_feed_forward_length(shared)
    plain_moe(model, "Q4_0", layers, vocab, hidden, keys=hidden, count=60, used=4, width=1408)
    for layer in range(layers):
        at = f"blk.{layer}."
        for name in "qkv":
            model.add(f"{at}attn_{name}.bias", "F32", hidden)
        model.add(at + "ffn_gate_inp_shexp.weight", "F32", hidden)
        model.add(at + "ffn_gate_shexp.weight", "Q4_0", shared, hidden)
        model.add(at + "ffn_up_shexp.weight", "Q4_0", shared, hidden)
        model.add(at + "ffn_down_shexp.weight", "Q4_0", hidden, shared)
    return model


def dense_27b(path: str, layers: int, vocab: int) -> Model:
    hidden, width, heads, kv_heads, head = 5120, 17408, 64, 8, 128
    model = Model(path, "qwen3", layers, hidden, vocab)
    model.writer.add_file_type(15)  # Q4_K_M
    add_attention_keys(model.writer, heads, kv_heads, head)
    model.writer.add_rope_freq_base(1e6)
    model.writer.add_feed_forward_length(width)
    model.add_embedding_and_head("Q4_K", "Q6_K", vocab, hidden)
    for layer in range(layers):
        at = f"blk.{layer}."
        more: Kind = "Q6_K" if layer % 2 else "Q4_K"
        for name, size in (("attn", hidden), ("attn_q", head), ("attn_k", head), ("ffn", hidden)):
            model.add_norm(f"{at}{name}_norm", size)
        model.add(at + "attn_q.weight", "Q4_K", heads * head, hidden)
        model.add(at + "attn_k.weight", "Q4_K", kv_heads * head, hidden)
        model.add(at + "attn_v.weight", more, kv_heads * head, hidden)
        model.add(at + "attn_output.weight", "Q4_K", hidden, heads * head)
        model.add(at + "ffn_gate.weight", "Q4_K", width, hidden)
        model.add(at + "ffn_up.weight", "Q4_K", width, hidden)
        model.add(at + "ffn_down.weight", more, hidden, width)
    return model


def tiny(experts: int, path: str, layers: int, vocab: int) -> Model:
    hidden, head_dim = 64, 32
    model = Model(path, "qwen3moe", layers, hidden, vocab)
    add_attention_keys(model.writer, 2, 1, head_dim)
    plain_moe(model, "Q8_0", layers, vocab, hidden, keys=head_dim, count=experts, used=8, width=64)
    for layer in range(layers):
        model.add_norm(f"blk.{layer}.attn_q_norm", head_dim)
        model.add_norm(f"blk.{layer}.attn_k_norm", head_dim)
    return model


def gpt_oss(path: str, layers: int, vocab: int) -> Model:
    hidden, experts = 2880, 32
    model = Model(path, "gpt-oss", layers, hidden, vocab)
    writer = model.writer
    add_attention_keys(writer, 64, 8, 64)
    writer.add_sliding_window(128)
    writer.add_rope_freq_base(150000.0)
    writer.add_rope_scaling_type(RopeScalingType.YARN)
    writer.add_rope_scaling_factor(32.0)
    writer.add_rope_scaling_orig_ctx_len(4096)
    writer.add_feed_forward_length(hidden)
    writer.add_expert_count(experts)
    writer.add_expert_used_count(4)
    writer.add_expert_feed_forward_length(hidden)
    model.add_embedding_and_head("Q8_0", "Q8_0", vocab, hidden)
    for layer in range(layers):
        at = f"blk.{layer}."
        model.add_norm(at + "attn_norm", hidden)
        model.add_norm(at + "post_attention_norm", hidden)
        model.add(at + "attn_sinks.weight", "F32", 64)
        linears: list[tuple[str, Kind, list[int]]] = [
            ("attn_q", "Q8_0", [4096, hidden]),
            ("attn_k", "Q8_0", [512, hidden]),
            ("attn_v", "Q8_0", [512, hidden]),
            ("attn_output", "Q8_0", [hidden, 4096]),
            ("ffn_gate_inp", "F32", [experts, hidden]),
            ("ffn_gate_exps", "MXFP4", [experts, hidden, hidden]),
            ("ffn_up_exps", "MXFP4", [experts, hidden, hidden]),
            ("ffn_down_exps", "MXFP4", [experts, hidden, hidden]),
        ]
        for name, kind, shape in linears:
            model.add(f"{at}{name}.weight", kind, *shape)
            model.add(f"{at}{name}.bias", "F32", *shape[:-1])
    return model


def deepseek_v4(path: str, layers: int, vocab: int) -> Model:
    hidden, experts, used, width, streams = 4096, 256, 6, 2048, 4
    heads, head_dim, index_dim, rank, groups = 64, 512, 128, 1024, 8
    # Of the published 43 layers, the first 2 attend only to a window and the first 3 route by token.
    plain, hashed = (max(1, count * layers // 43) for count in (2, 3))
    ratios = [0] * plain + [128 if layer % 2 else 4 for layer in range(layers - plain)]
    model = Model(path, "deepseek4", layers, hidden, vocab)
    writer = model.writer
    add_attention_keys(writer, heads, 1, head_dim)
    writer.add_q_lora_rank(rank)
    writer.add_attention_output_group_count(groups)
    writer.add_attention_output_lora_rank(rank)
    writer.add_sliding_window(128)
    writer.add_attention_compress_ratios(ratios)
    writer.add_attention_compress_rope_freq_base(160000.0)
    writer.add_rope_freq_base(10000.0)
    writer.add_rope_dimension_count(64)
    writer.add_rope_scaling_type(RopeScalingType.YARN)
    writer.add_rope_scaling_factor(16.0)
    writer.add_rope_scaling_orig_ctx_len(65536)
    writer.add_indexer_head_count(heads)
    writer.add_indexer_key_length(index_dim)
    writer.add_indexer_top_k(512)
    writer.add_hyper_connection_count(streams)
    writer.add_hyper_connection_sinkhorn_iterations(20)
    writer.add_hyper_connection_epsilon(1e-6)
    writer.add_hash_layer_count(hashed)
    writer.add_expert_count(experts)
    writer.add_expert_used_count(used)
    writer.add_expert_shared_count(1)
    writer.add_expert_feed_forward_length(width)
    writer.add_expert_gating_func(ExpertGatingFuncType.SQRTSOFTPLUS)
    writer.add_expert_weights_scale(1.5)
    writer.add_expert_weights_norm(True)
    writer.add_swiglu_clamp_exp([10.0] * layers)

    def add_mixing(name: str, rows: int, scales: int) -> None:
        model.add(f"{name}_fn.weight", "F32", rows, streams * hidden)
        model.add(f"{name}_base.weight", "F32", rows)
        model.add(f"{name}_scale.weight", "F32", scales, mean=0.5)

    def add_compressor(name: str, ratio: int, dim: int) -> None:
        rows = 2 * dim if ratio == 4 else dim
        model.add(f"{name}_compressor_kv.weight", "Q8_0", rows, hidden)
        model.add(f"{name}_compressor_gate.weight", "Q8_0", rows, hidden)
        model.add(f"{name}_compressor_ape.weight", "F32", ratio, rows)
        model.add_norm(f"{name}_compressor_norm", dim)

    model.add_embedding_and_head("Q8_0", "Q8_0", vocab, hidden)
    add_mixing("output_hc", streams, 1)
    for layer, ratio in enumerate(ratios):
        at = f"blk.{layer}."
        for block in ("attn", "ffn"):
            model.add_norm(f"{at}{block}_norm", hidden)
            add_mixing(f"{at}hc_{block}", streams * (2 + streams), 3)
        model.add(at + "attn_q_a.weight", "Q8_0", rank, hidden)
        model.add_norm(at + "attn_q_a_norm", rank)
        model.add(at + "attn_q_b.weight", "Q8_0", heads * head_dim, rank)
        model.add(at + "attn_kv.weight", "Q8_0", head_dim, hidden)
        model.add_norm(at + "attn_kv_a_norm", head_dim)
        model.add(at + "attn_sinks.weight", "F32", heads)
        model.add(at + "attn_output_a.weight", "Q8_0", groups * rank, heads * head_dim // groups)
        model.add(at + "attn_output_b.weight", "Q8_0", hidden, groups * rank)
        if ratio:
            add_compressor(at + "attn", ratio, head_dim)
        if ratio == 4:
            add_compressor(at + "indexer", ratio, index_dim)
            model.add(at + "indexer.attn_q_b.weight", "Q8_0", heads * index_dim, rank)
            model.add(at + "indexer.proj.weight", "Q8_0", heads, hidden)
        model.add(at + "ffn_gate_inp.weight", "F32", experts, hidden)
        if layer < hashed:
            model.add(at + "ffn_gate_tid2eid.weight", "I32", vocab, used, spread=experts)
        else:
            model.add(at + "exp_probs_b.bias", "F32", experts)
        for name, shape in (("gate", (width, hidden)), ("up", (width, hidden)), ("down", (hidden, width))):
            model.add(f"{at}ffn_{name}_exps.weight", "MXFP4", experts, *shape)
            model.add(f"{at}ffn_{name}_shexp.weight", "Q8_0", *shape)
    return model


def nemotron_3_nano(path: str, layers: int, vocab: int) -> Model:
    hidden, experts, width, heads, inner, groups, state = 2688, 128, 1856, 64, 4096, 8, 128
    channels = inner + 2 * groups * state
    published = "MEMEM*E" * 5 + "MEMEMEM*EMEMEMEME"
    pattern = [published[layer % len(published)] for layer in range(layers)] if layers > 6 else list("EM*EME"[:layers])
    model = Model(path, "nemotron_h_moe", layers, hidden, vocab)
    writer = model.writer
    writer.add_file_type(15)  # Q4_K_M
    writer.add_layer_norm_eps(1e-5)
    add_attention_keys(writer, 32, [2 * (block == "*") for block in pattern], 128)
    writer.add_feed_forward_length([width * (block == "E") for block in pattern])
    writer.add_expert_count(experts)
    writer.add_expert_used_count(6)
    writer.add_expert_shared_count(1)
    writer.add_expert_feed_forward_length(width)
    writer.add_expert_shared_feed_forward_length(2 * width)
    writer.add_expert_weights_scale(2.5)
    writer.add_expert_weights_norm(True)
    writer.add_ssm_conv_kernel(4)
    writer.add_ssm_state_size(state)
    writer.add_ssm_group_count(groups)
    writer.add_ssm_time_step_rank(heads)
    writer.add_ssm_inner_size(inner)
    model.add_embedding_and_head("Q5_0", "Q8_0", vocab, hidden)
    for layer, block in enumerate(pattern):
        at = f"blk.{layer}."
        more: Kind = "Q8_0" if pattern[:layer].count(block) % 2 else "Q5_0"
        model.add_norm(at + "attn_norm", hidden)
        if block == "M":
            model.add(at + "ssm_in.weight", "Q5_0", inner + channels + heads, hidden)
            model.add(at + "ssm_conv1d.weight", "F32", channels, 4, spread=0.3)
            model.add(at + "ssm_conv1d.bias", "F32", channels)
            model.add(at + "ssm_dt.bias", "F32", heads, mean=-2.0)
            model.add(at + "ssm_a", "F32", heads, 1, mean=-0.5)
            model.add(at + "ssm_d", "F32", heads, 1, mean=1.0)
            model.add(at + "ssm_norm.weight", "F32", groups, inner // groups, mean=1.0)
            model.add(at + "ssm_out.weight", "Q4_K", hidden, inner)
        elif block == "*":
            model.add(at + "attn_q.weight", "Q5_0", 4096, hidden)
            model.add(at + "attn_k.weight", "Q5_0", 256, hidden)
            model.add(at + "attn_v.weight", more, 256, hidden)
            model.add(at + "attn_output.weight", "Q4_K", hidden, 4096)
        else:
            model.add(at + "ffn_gate_inp.weight", "F32", experts, hidden)
            model.add(at + "exp_probs_b.bias", "F32", experts)
            model.add(at + "ffn_up_exps.weight", "Q5_0", experts, width, hidden)
            model.add(at + "ffn_down_exps.weight", more, experts, hidden, width)
            model.add(at + "ffn_up_shexp.weight", "Q5_0", 2 * width, hidden)
            model.add(at + "ffn_down_shexp.weight", more, hidden, 2 * width)
    return model


def glm_flash(path: str, layers: int, vocab: int) -> Model:
    hidden, experts, width, dense_width = 2048, 64, 1536, 10240
    heads, head, rope, query_rank, rank = 20, 256, 64, 768, 512
    dense_layers = int(layers >= 47)
    model = Model(path, "deepseek2", layers, hidden, vocab)
    writer = model.writer
    writer.add_head_count(heads)
    writer.add_head_count_kv(1)
    writer.add_key_length(rank + rope)
    writer.add_value_length(rank)
    writer.add_key_length_mla(head)
    writer.add_value_length_mla(head)
    writer.add_q_lora_rank(query_rank)
    writer.add_kv_lora_rank(rank)
    writer.add_rope_freq_base(1e6)
    writer.add_rope_dimension_count(rope)
    writer.add_leading_dense_block_count(dense_layers)
    writer.add_feed_forward_length(dense_width)
    writer.add_expert_count(experts)
    writer.add_expert_used_count(4)
    writer.add_expert_shared_count(1)
    writer.add_expert_feed_forward_length(width)
    writer.add_expert_gating_func(ExpertGatingFuncType.SIGMOID)
    writer.add_expert_weights_scale(1.8)
    writer.add_expert_weights_norm(True)
    model.add_embedding_and_head("Q4_K", "Q6_K", vocab, hidden)
    for layer in range(layers):
        at = f"blk.{layer}."
        more: Kind = "Q6_K" if layer % 2 else "Q4_K"
        for name, size in (("attn", hidden), ("attn_q_a", query_rank), ("attn_kv_a", rank), ("ffn", hidden)):
            model.add_norm(f"{at}{name}_norm", size)
        model.add(at + "attn_q_a.weight", "Q4_K", query_rank, hidden)
        model.add(at + "attn_q_b.weight", "Q4_K", heads * head, query_rank)
        model.add(at + "attn_kv_a_mqa.weight", "Q8_0", rank + rope, hidden)
        model.add(at + "attn_k_b.weight", "Q8_0", heads, rank, head - rope)
        model.add(at + "attn_v_b.weight", "Q8_0", heads, head, rank)
        model.add(at + "attn_output.weight", "Q4_K", hidden, heads * head)
        feed_forwards: list[tuple[str, list[int], int]] = [("", [], dense_width)]
        if layer >= dense_layers:
            model.add(at + "ffn_gate_inp.weight", "F32", experts, hidden)
            model.add(at + "exp_probs_b.bias", "F32", experts)
            feed_forwards = [("_exps", [experts], width), ("_shexp", [], width)]
        for suffix, count, inner in feed_forwards:
            model.add(f"{at}ffn_gate{suffix}.weight", "Q4_K", *count, inner, hidden)
            model.add(f"{at}ffn_up{suffix}.weight", "Q4_K", *count, inner, hidden)
            model.add(f"{at}ffn_down{suffix}.weight", more, *count, hidden, inner)
    return model


# Each shape's builder, and the layers and vocabulary of the published model.
SHAPES: dict[str, tuple[Callable[[str, int, int], Model], int, int]] = {
    "qwen3.6-35b-a3b": (partial(qwen, "qwen35moe"), 40, 248320),
    "qwen3.6-small": (partial(qwen, "qwen35moe", size="small"), 40, 1024),
    "qwen3.6-quarter": (partial(qwen, "qwen35moe", size="quarter"), 40, 124160),
    "qwen3-coder-next": (partial(qwen, "qwen3next"), 48, 151936),
    "deepseek-v4-flash": (deepseek_v4, 43, 129280),
    "qwen1.5-moe-a2.7b": (qwen15, 24, 151936),
    "nemotron-3-nano": (nemotron_3_nano, 52, 131072),
    "glm-4.7-flash": (glm_flash, 47, 154880),
    "gpt-oss-20b": (gpt_oss, 24, 201088),
    "dense-27b": (dense_27b, 70, 151936),
    **{f"tiny-{experts}": (partial(tiny, experts), 40, 1024) for experts in (64, 256, 768)},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("shape", choices=SHAPES)
    parser.add_argument("out")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--context", type=int, default=32768, help="the context length to state in the file")
    parser.add_argument(
        "--full-vocabulary",
        action="store_true",
        help="by default the vocabulary shrinks with the layers, so that the output head keeps its share of the work",
    )
    parser.add_argument("--type", choices=get_args(Kind)[2:], help="use this type for all quantized tensors")
    parser.add_argument("--chat-template", type=Path, metavar="FILE", help="a Jinja template to store in the file")
    parser.add_argument("--size", action="store_true", help="print the bytes of the tensors, and write nothing")
    args = parser.parse_args()
    build, layers, vocab = SHAPES[args.shape]
    if args.layers < 1:
        parser.error("--layers must be at least 1")
    if not args.full_vocabulary:
        vocab = max(1024, vocab * args.layers // layers // 64 * 64)
    model = build(args.out, args.layers, vocab)
    model.writer.add_context_length(args.context)
    if args.type:
        model.retype(args.type)
    if args.chat_template:
        model.writer.add_chat_template(args.chat_template.read_text(encoding="utf-8"))
    if args.size:
        print(model.size)
    else:
        model.write()


if __name__ == "__main__":
    main()
