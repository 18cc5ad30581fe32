"""Checks `coel model inspect` and `coel plan` on sparse stand-ins of published checkpoints.

Usage: published_sizes.py COEL [MODEL ...] [--keep FOLDER] [--gguf LLAMA_CPP]

A stand-in has a text model's tensor names, shapes and types, and holes for data. Vision encoders and MTP layers are
left out. Shapes come from transformers on the meta device, independently of coel. Needs torch, transformers
5.27 and a file system with sparse files. Never copy a stand-in: the largest would take 1 TB.

published_sizes.json has the models' configurations, from public copies. An entry with `like` lists only differences.
"""

import argparse
import copy
import json
import math
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import sparse_gguf
import torch
import transformers
from transformers.core_model_loading import revert_weight_conversion

Json = dict[str, Any]
# A figure's name, coel's value and the expected one.
Figure = tuple[str, float, float]

HERE = Path(__file__).resolve().parent
MODELS: Json = json.loads((HERE / "published_sizes.json").read_text())
TOLERANCE = 0.02
# Rows that only nearby positions read are reserved for one token in this many.
WINDOW_SHARE = 32
PAGE_TOKENS = 32
KV_TOKENS = 4096
READ_GB_S = 60
SHARD_BYTES = 16 << 30
TYPE_BYTES = {"I64": 8, "I32": 4, "F32": 4, "BF16": 2, "I8": 1, "F8_E4M3": 1, "F8_E8M0": 1}
F32_NAMES = r"(hc_\w+_(fn|base|scale)|attn_sink|\.ape|gate\.bias|correction_bias|block_sparse_moe\.gate\.weight)$"
FP8_NAMES = r"(_proj|_mqa|\.w[123]|\.w[qo]_[ab]|attn\.wkv)(?<!weights_proj)\.weight$"


class Tensor(NamedTuple):
    name: str
    dtype: str
    shape: list[int]
    # Empty for a hole.
    data: bytes = b""

    @property
    def size(self) -> int:
        return math.prod(self.shape) * TYPE_BYTES[self.dtype]

    @property
    def part(self) -> str:
        return "experts" if re.search(r"(\.experts|_exps)\.", self.name) else "table" if self.is_table else "trunk"

    @property
    def is_table(self) -> bool:
        return ".shard_" in self.name or "per_layer_token_embd" in self.name


def configuration(name: str) -> Json:
    own: Json = dict(MODELS[name])
    base: Json = MODELS.get(own.pop("like", ""), {})
    if "text_config" in base:
        own["text_config"] = base["text_config"] | own["text_config"]
    return base | own


def meta_model(text: Json) -> Any:
    keys = copy.deepcopy({key: value for key, value in text.items() if key != "quantization_config"})
    family = keys.pop("model_type").replace("kimi_k2", "deepseek_v3")
    config = transformers.AutoConfig.for_model(family, **keys)
    loader: Any = transformers.AutoModelForCausalLM
    if family == "qwen3_vl_moe_text":
        config = transformers.AutoConfig.for_model("qwen3_vl_moe", text_config=config, tie_word_embeddings=False)
        loader = transformers.AutoModelForImageTextToText
    with torch.device("meta"):
        return loader.from_config(config)


def hash_constants(model: Any, name: str) -> bytes:
    """The values of an n-gram table's integer buffer, which coel checks against the configuration."""
    path, buffer = name.rsplit(".", 1)
    table = model.get_submodule(path)
    derive = sys.modules[type(table).__module__]._build_layer_multipliers
    multipliers = derive(table.unigram_vocab_size, table.ngram_size, table.ple_layer_index, table.seed).tolist()
    values = {
        "layer_multipliers": multipliers,
        "ngram_heads_offsets": table.head_offsets,
        "ngram_heads_vocab_sizes": table.head_vocab_sizes,
    }
    return b"".join(value.to_bytes(8, "little") for value in values[buffer])


def published_tensors(config: Json, model: Any) -> Iterator[Tensor]:
    """The model's tensors under their published names, before quantization."""
    family, text, state = config["model_type"], model.config.get_text_config(), model.state_dict()
    experts = 0
    if family not in ("qwen3_5", "qwen3_vl_moe", "qwen4_exp"):
        # These store each expert on its own. Converting the first is enough.
        first = {name: tensor[:1] for name, tensor in state.items() if ".experts." in name}
        experts, state = len(state[next(iter(first))]), revert_weight_conversion(model, state | first)
    for name, tensor in state.items():
        shape = list(tensor.shape)
        data = hash_constants(model, name) if ".ple." in name and not tensor.is_floating_point() else b""
        if ".visual." in name or (name == "lm_head.weight" and config["tie_word_embeddings"]):
            continue
        if family in ("qwen3_5", "qwen4_exp"):
            name = name.replace("model.", "model.language_model.", 1)
        elif family == "qwen3_vl_moe" and ".experts." in name:
            shape = [shape[0], shape[2], shape[1]]
        elif family == "kimi_k25":
            name = f"language_model.{name}"
        elif family == "deepseek_v4":
            name = name.removeprefix("model.").replace("embed_tokens", "embed").replace("hc_head.hc_", "hc_head_")
            name = name.replace("attn.norm.", "attn.kv_norm.")
        dtype = "I64" if not tensor.is_floating_point() else "F32" if re.search(F32_NAMES, name) else "BF16"
        names = [name]
        if ".experts.0." in name:
            names = [name.replace(".experts.0.", f".experts.{index}.") for index in range(experts)]
        elif name.endswith("ngram_embedding.weight"):
            names = [name.replace(".weight", f".shard_{index}.weight") for index in range(text.split_ngram_parts)]
            shape[0] //= len(names)
        yield from (Tensor(name, dtype, shape, data) for name in names)


def quantized(tensor: Tensor, text: Json) -> list[Tensor]:
    """What the checkpoint stores for `tensor`."""
    name, shape, scheme = tensor.name, tensor.shape, text.get("quantization_config", {})
    scale = name.removesuffix("weight") + "scale"
    if tensor.part == "experts" and scheme.get("quant_method") == "compressed-tensors":
        packed = Tensor(f"{name}_packed", "I32", [shape[0], shape[1] // 8])
        return [
            packed,
            Tensor(f"{name}_scale", "BF16", [shape[0], shape[1] // 32]),
            Tensor(f"{name}_shape", "I32", [2]),
        ]
    if tensor.part == "experts" and text.get("expert_dtype") == "fp4":
        return [Tensor(name, "I8", [shape[0], shape[1] // 2]), Tensor(scale, "F8_E8M0", [shape[0], shape[1] // 32])]
    if scheme.get("quant_method") == "fp8" and re.search(FP8_NAMES, name):
        blocks = [math.ceil(side / block) for side, block in zip(shape, scheme["weight_block_size"], strict=True)]
        scales = (scale, "F8_E8M0") if scheme.get("scale_fmt") == "ue8m0" else (f"{name}_scale_inv", "F32")
        return [Tensor(name, "F8_E4M3", shape), Tensor(*scales, blocks)]
    return [tensor]


def write(folder: Path, config: Json, tensors: list[Tensor]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    shards: dict[str, list[Tensor]] = {}
    total = 0
    for tensor in tensors:
        shards.setdefault(f"model-{total // SHARD_BYTES:05}.safetensors", []).append(tensor)
        total += tensor.size
    for name, shard in shards.items():
        entries, end = {}, 0
        for tensor in shard:
            entries[tensor.name] = {
                "dtype": tensor.dtype,
                "shape": tensor.shape,
                "data_offsets": [end, end + tensor.size],
            }
            end += tensor.size
        header = json.dumps(entries).encode()
        header += b" " * (-len(header) % 8)
        with (folder / name).open("wb") as file:
            file.write(len(header).to_bytes(8, "little") + header)
            for tensor in shard:
                file.write(tensor.data)
                file.seek(tensor.size - len(tensor.data), os.SEEK_CUR)
            file.truncate()
    files = {tensor.name: name for name, shard in shards.items() for tensor in shard}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    (folder / "config.json").write_text(json.dumps(config))


def cache_bytes(text: Any) -> tuple[float, float]:
    """The F16 rows of a token, and the F32 state of a sequence."""
    rows, inputs, state = 0.0, 0, 0
    for kind in getattr(text, "layer_types", None) or ["full_attention"] * text.num_hidden_layers:
        if kind == "linear_attention":
            values = text.linear_num_value_heads * text.linear_value_head_dim
            channels = 2 * text.linear_num_key_heads * text.linear_key_head_dim + values
            state += values * text.linear_key_head_dim + (text.linear_conv_kernel_dim - 1) * channels
        elif text.model_type == "deepseek_v3":
            rows += text.kv_lora_rank + text.qk_rope_head_dim
        elif text.model_type == "deepseek_v4":
            inputs += text.head_dim
        else:
            rows += 2 * text.num_key_value_heads * text.head_dim
        if kind == "indexed_attention":
            rows += text.indexer_head_dim / text.indexer_compress_ratio
            inputs += text.indexer_head_dim
        elif kind == "compressed_sparse_attention":
            rows += (text.head_dim + text.index_head_dim) / text.compress_rates[kind]
            inputs += 4 * (text.head_dim + text.index_head_dim)
        elif kind == "heavily_compressed_attention":
            # A page has space for a whole row, even if no group ends on it.
            rows += text.head_dim / min(text.compress_rates[kind], PAGE_TOKENS)
            inputs += 2 * text.head_dim
    inputs += sum(text.hc_count * text.hidden_size for _ in getattr(text, "ple_layer_ids", []))
    return 2 * (rows + inputs / WINDOW_SHARE), 4 * state


def ask(coel: str, *arguments: str | Path) -> Any:
    return json.loads(subprocess.run([coel, *arguments, "--json"], check=True, capture_output=True, text=True).stdout)


def plan(coel: str, folder: Path, count: int, memory: float, split: str) -> Any:
    nodes = folder / "nodes.toml"
    keys = {
        "name": "node",
        "count": count,
        "memory": f"{memory // 1e6:.0f}MB",
        "reads": f"{READ_GB_S}GB/s",
        "ping_ms": 0.5,
    }
    keys |= {"precision": "exact", "trunk": "exact", "kv_tokens": KV_TOKENS}
    nodes.write_text("[[node]]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
    return ask(coel, "plan", "--nodes", nodes, "--model", folder, "--split", split)


def fits(coel: str, folder: Path, memory: float) -> bool:
    try:
        return plan(coel, folder, 1, memory, "auto")["problem"] is None
    except subprocess.CalledProcessError as refusal:
        if "does not fit" not in refusal.stderr:
            raise
        return False


def is_in_stage(tensor: Tensor, layers: range, text: Any) -> bool:
    if tensor.is_table:
        return text.ple_layer_ids[0] - 1 in layers
    if number := re.search(r"(?:layers|blk)\.(\d+)\.", tensor.name):
        return int(number[1]) in layers
    is_last = text.num_hidden_layers - 1 in layers
    return (0 in layers or (is_last and text.tie_word_embeddings)) if "emb" in tensor.name else is_last


def figures(coel: str, name: str, folder: Path, is_gguf: bool) -> Iterator[Figure]:
    config = configuration(name)
    text = config.get("text_config", config)
    model = meta_model(text)
    plain = list(published_tensors(config, model))
    tensors = [stored for tensor in plain for stored in quantized(tensor, text)]
    if is_gguf:
        # The converter wants layer types spelled out, which published_sizes.json omits.
        if period := text.get("full_attention_interval"):
            kinds = ["linear_attention"] * (period - 1) + ["full_attention"]
            text = text | {"layer_types": kinds * (text["num_hidden_layers"] // period)}
        with tempfile.TemporaryDirectory() as source:
            spelled = config | ({"text_config": text} if "text_config" in config else text)
            write(Path(source), spelled, [it for it in tensors if it.part != "experts"])
            folder.mkdir(parents=True, exist_ok=True)
            sizes = sparse_gguf.convert(Path(source), folder / "model.gguf")
        tensors = [Tensor(name, "I8", [size]) for name, size in sizes.items()]
    else:
        write(folder, config, tensors)
    trunk, experts, table = (
        sum(it.size for it in tensors if it.part == part) for part in ("trunk", "experts", "table")
    )
    shape = model.config.get_text_config()
    # In a multimodal model, the outer configuration decides.
    shape.tie_word_embeddings = model.config.tie_word_embeddings
    kv, state = cache_bytes(shape)

    found = ask(coel, "model", "inspect", folder, "--memory", "1GB", "--kv-tokens", str(KV_TOKENS))
    yield "trunk", found["trunk"]["exact"], trunk
    yield "experts", found["experts"]["exact"], experts
    yield "table", found.get("table_bytes", 0), table
    yield "KV per token", found["kv_bytes_per_token"], kv
    yield "state", found["state_bytes_per_sequence"], state
    if shape.model_type == "qwen3_vl_moe_text" or (is_gguf and experts):
        # Transposed experts cannot be sliced (docs/families.md), and 4-bit ones gain nothing.
        yield "offers q4", found["experts"]["base"] is not None, False
    elif "quantization_config" not in text and experts:
        yield "experts at q4", found["experts"]["base"], experts * 4.5 / 16

    # The sizes of pools and buffers are coel's choice, so `plan` only has to agree with `inspect` on them.
    reserved = found["budget"]["fits"][-1]["fixed_bytes"] - found["trunk"]["exact"]
    needed = trunk + experts + reserved
    enough = plan(coel, folder, 1, needed * (1 + TOLERANCE), "auto")
    yield "fits 2 % more memory", enough["problem"] is None, True
    yield "fits 2 % less memory", fits(coel, folder, needed * (1 - TOLERANCE)), False
    looked_up = sum(it.size for it in tensors if re.search(r"(embed(_tokens)?|^token_embd)\.weight|tid2eid", it.name))
    read = trunk - looked_up * (not shape.tie_word_embeddings)
    if experts:
        count = next(text[key] for key in ("num_experts", "n_routed_experts", "num_local_experts") if key in text)
        read += experts * text["num_experts_per_tok"] // count
    yield "read per token", READ_GB_S * 1e9 / (enough["outlook"]["tokens_s"] or math.inf), read

    split = plan(coel, folder, 2, 0.75 * (trunk + experts) + reserved, "layers")
    downloads = {home["node"]: home["fetch_bytes"] for home in split["homes"]}
    stages = {stage["node"]: range(*stage["layers"]) for stage in split["pipeline"]["stages"]}
    yield "layers in stages", sum(map(len, stages.values())), shape.num_hidden_layers
    for node, layers in stages.items():
        yield (
            f"download of stage {node}",
            downloads[node],
            sum(it.size for it in tensors if is_in_stage(it, layers, shape)),
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("coel")
    parser.add_argument("models", nargs="*", metavar="MODEL", help=", ".join(MODELS))
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="write the stand-ins here and keep them")
    parser.add_argument("--gguf", metavar="LLAMA_CPP", help="check GGUF files from this checkout's converter instead")
    arguments = parser.parse_args()
    if arguments.gguf:
        sys.path.insert(0, arguments.gguf)
    if unknown := set(arguments.models) - MODELS.keys():
        parser.error(f"unknown models: {', '.join(sorted(unknown))}")
    failed = []
    for name in arguments.models or MODELS:
        with tempfile.TemporaryDirectory() as scratch:
            folder = Path(arguments.keep or scratch, name)
            try:
                for figure, found, expected in figures(arguments.coel, name, folder, bool(arguments.gguf)):
                    error = (found - expected) / max(expected, 1)
                    print(f"{name:28} {figure:24} {found:18,.0f} {expected:18,.0f} {error:+8.2%}", flush=True)
                    failed += [f"{name}: {figure}"] * (abs(error) > TOLERANCE)
            except subprocess.CalledProcessError as refusal:
                failed.append(f"{name}: {refusal.stderr.strip()}")
    if failed:
        sys.exit("\n".join(["refused, or off by more than 2 %:", *failed]))


if __name__ == "__main__":
    main()
