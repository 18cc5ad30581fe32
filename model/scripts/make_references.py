"""Makes the tiny checkpoints of model/tests/families and model/tests/quantized, and what transformers computes from them.

    pip install torch transformers safetensors tokenizers accelerate
    python model/scripts/make_references.py [--out DIR] [NAME ...]

Each folder is a random-weight checkpoint in the Hugging Face layout, as transformers saves it or, if it is in PUBLISHED,
as its family's makers publish it. It has a small tokenizer and `reference.safetensors`:

    input_ids  i64 [n, t]
    logits     f32 [n, t, vocab]
    greedy     i64 [n, t + g]               the input and g greedy tokens, end-of-text ignored
    routes     i64 [n, sparse layers, t, k] chosen experts, sorted; absent for a dense model

`coel eval --model DIR --reference DIR/reference.safetensors` compares. The reference is computed in float32 by a model
loaded in float32 from disk: one that was cast to BF16 keeps BF16 rotary tables and is off by 1e-2. Weights are drawn wide,
and a prompt is taken only if none of its decisions (experts of any layer, greedy tokens) is closer than TIE_MARGIN to
going the other way, so that another order of additions cannot decide otherwise.

`reference_of(DIR)` works for any checkpoint, not only these; `--model DIR` writes its reference beside its weights.
"""

import argparse
import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import transformers
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

ROWS, TOKENS, FOLLOW = 3, 16, 16
# Of a logit, relative to the largest one; float32 in another order of additions is off by some 1e-6.
TIE_MARGIN = 2e-3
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
    "deepseek-v3": ("DeepseekV3Config", dict(DEEPSEEK_V3, num_hidden_layers=3)),
    "deepseek-v3-fp8": ("DeepseekV3Config", dict(DEEPSEEK_V3, qk_rope_head_dim=32)),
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
}

# The configurations that wrap a text model, with their vision encoders.
MULTIMODAL: dict[str, tuple[str, dict[str, Any]]] = {
    "qwen3_5-moe": (
        "Qwen3_5MoeConfig",
        dict(depth=1, hidden_size=8, intermediate_size=8, num_heads=2, patch_size=2, num_position_embeddings=4,
             out_hidden_size=64),
    ),
    "gemma4": (
        "Gemma4Config",
        dict(num_hidden_layers=1, hidden_size=8, intermediate_size=8, num_attention_heads=1, num_key_value_heads=1,
             head_dim=8, patch_size=2, position_embedding_size=4),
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


def publish_mxfp4(config: Config, tensors: Tensors) -> None:
    """Experts as `[experts, outputs, groups, 16]` bytes of E2M1 pairs, with a power of two for each group of 32."""
    kept = ["model.layers.*.self_attn", "model.layers.*.mlp.router", "model.embed_tokens", "lm_head"]
    config["quantization_config"] = dict(quant_method="mxfp4", modules_to_not_convert=kept)
    levels = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
    for name in [name for name in tensors if name.endswith(("gate_up_proj", "down_proj"))]:
        groups = tensors.pop(name).float().transpose(1, 2).unflatten(-1, (-1, 32))
        exponents = (groups.abs().amax(dim=-1) / 6).log2().ceil()
        scaled = groups / exponents.exp2()[..., None]
        codes = (scaled.abs()[..., None] - levels).abs().argmin(dim=-1) + 8 * (scaled < 0)
        tensors[f"{name}_blocks"] = (codes[..., 0::2] + 16 * codes[..., 1::2]).to(torch.uint8).contiguous()
        tensors[f"{name}_scales"] = (exponents + 127).to(torch.uint8).contiguous()


# What turns a saved checkpoint into the form in which its family is published.
PUBLISHED: dict[str, Callable[[Config, Tensors], None]] = {
    "qwen3_5-moe": publish_qwen3_5,
    "gemma4": publish_gemma4,
    "deepseek-v3": publish_deepseek,
    "glm4-moe": publish_deepseek,
    "deepseek-v3-fp8": publish_fp8,
    "gpt-oss-mxfp4": publish_mxfp4,
}
QUANTIZED = ["deepseek-v3-fp8", "gpt-oss-mxfp4"]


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
    buffers = [(name, buffer) for name, buffer in model.named_buffers() if name.endswith(("bias", "layer_scalar"))]
    for name, parameter in sorted([*model.named_parameters(), *buffers]):
        values = torch.randn(parameter.shape, generator=generator)
        if "norm" in name and family.startswith("qwen3_5") and "linear_attn" not in name:
            # Stored as offsets from 1.
            values = 0.3 * values
        elif "q_norm" in name and family.startswith("gemma4"):
            # Its scores are not divided by the root of the head size.
            values = 0.4 + 0.1 * values
        elif "norm" in name or name.endswith("per_expert_scale"):
            values = 1 + 0.3 * values
        elif name.endswith("router.scale"):
            values = 8 + 2 * values
        elif name.endswith("layer_scalar"):
            values = 0.8 + 0.1 * values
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
        elif "embed_tokens" in name:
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
        config = getattr(transformers, outer)(text_config=config, vision_config=vision)
        model = transformers.AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
    else:
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    draw_weights(model, seed=sum(map(ord, name)))
    # Multimodal checkpoints are published with fused experts, as transformers holds them.
    model.to(torch.bfloat16).save_pretrained(folder, save_original_format=name not in MULTIMODAL)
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


def routing(router: Any, output: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, float]:
    """The experts that a router chose, sorted, and the margin of its closest decision."""
    scores, _weights, chosen = output
    margin = math.inf
    if hasattr(router, "per_expert_scale"):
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
        model, loaded = transformers.AutoModelForCausalLM.from_pretrained(
            folder, dtype=torch.float32, attn_implementation="eager", experts_implementation="eager",
            output_loading_info=True,
        )
        if loaded["missing_keys"]:
            raise SystemExit(f"{folder}: transformers did not find {sorted(loaded['missing_keys'])}")
        # Dequantized weights arrive in BF16.
        self.model = model.float().eval()
        self.seen: list[tuple[torch.Tensor, float]] = []
        for router in [module for module in self.model.modules() if type(module).__name__.endswith("Router")]:
            router.register_forward_hook(lambda module, _inputs, output: self.seen.append(routing(module, output)))

    @torch.no_grad()
    def run(self, tokens: list[int]):
        """Logits [t, vocab], routes [sparse layers, t, k] or None, and the closest routing decision's margin."""
        self.seen.clear()
        logits = self.model(torch.tensor([tokens]), use_cache=False).logits[0]
        routes = [chosen for chosen, _ in self.seen]
        margin = min((margin for _, margin in self.seen), default=math.inf)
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
    vocab = reference.model.config.get_text_config().vocab_size
    generator = torch.Generator().manual_seed(1)
    found, margins, tried = [], [], 0
    while len(found) < rows:
        tried += 1
        if tried > 4000:
            raise SystemExit(f"{folder}: every prompt has a near-tie")
        prompt = torch.randint(len(SPECIALS), vocab, (tokens,), generator=generator).tolist()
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
        size = sum(path.stat().st_size for path in folder.iterdir())
        largest = tensors["logits"].abs().max().item()
        print(f"{folder.name}: {size} bytes, margin {margin:.4f}, {tried} prompts tried, largest logit {largest:.2f}", flush=True)


if __name__ == "__main__":
    main()
