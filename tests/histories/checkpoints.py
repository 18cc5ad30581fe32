"""The repository's tiny checkpoints, and fine-tunes of them that differ in one part."""

import itertools
import json
import math
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import formats

MODEL = Path(__file__).resolve().parents[2] / "model"
MARK_BYTES = 32
Files = dict[str, bytes]


@dataclass(frozen=True)
class Family:
    probes: tuple[str, ...]
    files: Files
    # The tensors that fine-tunes change, each with the index of an expert or 0. No two are in the same blob.
    tuned: tuple[tuple[str, int], ...]
    # The number of values that each of them takes.
    levels: int = 2


def read_folder(folder: Path) -> Files:
    paths = [path for path in sorted(folder.rglob("*")) if path.is_file() and path.stem != "reference"]
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def text_gguf(files: Files) -> bytes:
    """A Llama model with the shapes and tokenizer of an Idefics3 checkpoint, which therefore fits its mmproj file."""
    config = json.loads(files["config.json"])["text_config"]
    tokenizer = json.loads(files["tokenizer.json"])
    special = {token["id"]: token["content"] for token in tokenizer["added_tokens"]}
    tokens = {number: text for text, number in tokenizer["model"]["vocab"].items()} | special
    ids = range(config["vocab_size"])
    metadata = {
        "general.architecture": "llama",
        "llama.block_count": config["num_hidden_layers"],
        "llama.context_length": config["max_position_embeddings"],
        "llama.embedding_length": config["hidden_size"],
        "llama.feed_forward_length": config["intermediate_size"],
        "llama.attention.head_count": config["num_attention_heads"],
        "llama.attention.head_count_kv": config["num_key_value_heads"],
        "llama.attention.layer_norm_rms_epsilon": config["rms_norm_eps"],
        "tokenizer.ggml.model": "gpt2",
        "tokenizer.ggml.pre": "gpt-2",
        "tokenizer.ggml.tokens": [tokens.get(number, f"[PAD{number}]") for number in ids],
        "tokenizer.ggml.token_type": [3 if number in special else 1 if number in tokens else 5 for number in ids],
        "tokenizer.ggml.merges": [" ".join(pair) for pair in tokenizer["model"]["merges"]],
        "tokenizer.ggml.eos_token_id": config["eos_token_id"],
        "tokenizer.chat_template": files["chat_template.jinja"].decode(),
    }
    layer = {"attn_norm": "input_layernorm", "ffn_norm": "post_attention_layernorm", "attn_output": "self_attn.o_proj"}
    layer |= {f"attn_{name}": f"self_attn.{name}_proj" for name in "qkv"}
    layer |= {f"ffn_{name}": f"mlp.{name}_proj" for name in ["gate", "up", "down"]}
    names = {"token_embd": "embed_tokens", "output_norm": "norm"}
    for index in range(config["num_hidden_layers"]):
        names |= {f"blk.{index}.{new}": f"layers.{index}.{old}" for new, old in layer.items()}
    source = formats.tensors(".safetensors", files["model.safetensors"])
    weights = {f"{new}.weight": source[f"model.text_model.{old}.weight"] for new, old in names.items()}
    return formats.gguf(metadata, weights | {"output.weight": source["lm_head.weight"]})


FAMILIES = {
    "chat": Family(
        ("text",),
        read_folder(MODEL / "tests/families/granite-moe"),
        tuple(("model.layers.0.block_sparse_moe.output_linear.weight", expert) for expert in range(2))
        + (("model.layers.1.self_attn.o_proj.weight", 0),),
    ),
    "chat-gguf": Family(
        ("text",),
        {"tiny-BF16.gguf": (MODEL / "tests/gguf/minimax-m2.gguf").read_bytes()},
        (("blk.0.ffn_down_exps.weight", 1), ("blk.1.attn_output.weight", 0)),
    ),
    "vision": Family(
        ("text", "image"),
        read_folder(MODEL / "tests/vision/qwen3-vl"),
        (("model.language_model.layers.0.self_attn.o_proj.weight", 0), ("model.visual.merger.linear_fc2.weight", 0)),
    ),
    "vision-gguf": Family(
        ("text", "image"),
        {
            "tiny-BF16.gguf": text_gguf(read_folder(MODEL / "tests/vision/idefics3")),
            "mmproj-F16.gguf": (MODEL / "tests/vision/mmproj/mmproj-idefics3.gguf").read_bytes(),
        },
        (("blk.1.attn_output.weight", 0), ("mm.model.fc.weight", 0)),
    ),
    "embed": Family(
        ("vector",),
        read_folder(MODEL / "encoder/tests/text/bert"),
        (("encoder.layer.1.output.dense.weight", 0),),
        levels=4,
    ),
    "embed-gguf": Family(
        ("vector",),
        {"tiny-F16.gguf": (MODEL / "encoder/tests/text/nomic-bert.gguf").read_bytes()},
        (("blk.1.ffn_down.weight", 0),),
        levels=4,
    ),
}


@dataclass(frozen=True, order=True)
class Version:
    """The contents of a checkpoint: a level for each tuned tensor of the family. Level 0 is the base model."""

    family: str
    levels: tuple[int, ...]

    def __str__(self) -> str:
        return f"{self.family}.{''.join(map(str, self.levels))}"

    @property
    def probes(self) -> tuple[str, ...]:
        return FAMILIES[self.family].probes

    def fine_tunes(self) -> list["Version"]:
        return [it for it in versions(self.family) if sum(a != b for a, b in zip(it.levels, self.levels)) == 1]

    def write(self, folder: Path) -> None:
        """Renames new files over old ones, as download tools do."""
        for name, data in files_of(self).items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / "incoming").write_bytes(data)
            (folder / "incoming").replace(folder / name)


def versions(family: str) -> list[Version]:
    each = itertools.product(range(FAMILIES[family].levels), repeat=len(FAMILIES[family].tuned))
    return [Version(family, levels) for levels in each]


def matrix_bytes(tensor: formats.Tensor) -> int:
    """The size of one of its stacked experts, or else of the whole tensor."""
    return len(tensor.data) // (tensor.shape[0] if len(tensor.shape) == 3 else 1)


def mark_offsets(tensor: formats.Tensor) -> range:
    return range(len(tensor.data) - MARK_BYTES, 0, -matrix_bytes(tensor)) if len(tensor.shape) > 1 else range(0)


@cache
def files_of(version: Version) -> Files:
    family = FAMILIES[version.family]
    files = {}
    for name, original in family.files.items():
        data = bytearray(original)
        table = formats.tensors(name, original)
        # Some fixtures come from one stream of random numbers. A few low bits make each family's marks its own.
        for tensor in table.values():
            for start in mark_offsets(tensor):
                data[tensor.offset + start] ^= 1 + list(FAMILIES).index(version.family)
        for (key, expert), level in zip(family.tuned, version.levels):
            if level and (tensor := table.get(key)):
                width = len(tensor.data) // math.prod(tensor.shape)
                start = tensor.offset + expert * matrix_bytes(tensor)
                for sign in range(start + width - 1, start + matrix_bytes(tensor), width * level):
                    data[sign] ^= 0x80
        files[name] = bytes(data)
    return files


def weights_in(files: Files) -> dict[str, formats.Tensor]:
    """Leaves out BERT's pooler, which an embedding model does not use."""
    tables = [formats.tensors(name, data) for name, data in files.items()]
    return {key: tensor for table in tables for key, tensor in table.items() if not key.startswith("pooler.")}


@cache
def marks_of(version: Version) -> frozenset[bytes]:
    """The last bytes of each matrix, by which the test finds the weights on a disk without asking the node."""
    tensors = weights_in(files_of(version)).values()
    return frozenset(tensor.data[start : start + MARK_BYTES] for tensor in tensors for start in mark_offsets(tensor))


ALL_MARKS = frozenset(mark for family in FAMILIES for version in versions(family) for mark in marks_of(version))
