"""The bundled model in numpy, its routed experts left to the caller: for studies of what could be computed otherwise.

    pip install numpy "tokenizers<1"

Run alone, it compares its logits with the reference.
"""
import json
import math
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

FIXTURE = Path(__file__).resolve().parents[2] / "model/fixture"
CONFIG = json.loads((FIXTURE / "config.json").read_text())
WIDTH, LAYERS, HEADS = (CONFIG[name] for name in ["hidden_size", "num_hidden_layers", "num_attention_heads"])
EXPERTS, CHOSEN = CONFIG["num_experts"], CONFIG["num_experts_per_tok"]
WINDOW = 512
TEXTS = sorted((FIXTURE / "golden").glob("*.txt"))


def tensors(path):
    """Those of a safetensors file; BF16 as float32."""
    data = np.fromfile(path, np.uint8)
    length = int(data[:8].view(np.uint64)[0])
    found = {}
    for name, about in json.loads(bytes(data[8 : 8 + length])).items():
        if name != "__metadata__":
            start, end = (8 + length + offset for offset in about["data_offsets"])
            kind = {"BF16": np.uint16, "F32": np.float32, "I64": np.int64}[about["dtype"]]
            values = data[start:end].copy().view(kind).reshape(about["shape"])
            found[name] = (values.astype(np.uint32) << 16).view(np.float32) if kind == np.uint16 else values
    return found


WEIGHTS = tensors(FIXTURE / "model.safetensors")


def weight(layer, name):
    return WEIGHTS[f"model.layers.{layer}.{name}"]


def windows(first, last):
    """Some windows of each held-out text, `[n, WINDOW]`."""
    tokenizer = Tokenizer.from_file(str(FIXTURE / "tokenizer.json"))
    ids = [tokenizer.encode(text.read_text(encoding="utf-8"), add_special_tokens=False).ids for text in TEXTS]
    cut = [text[start : start + WINDOW] for text in ids for start in range(0, len(text) - WINDOW + 1, WINDOW)[first:last]]
    return np.array(cut)


def norm(x, scale):
    return x / np.sqrt((x * x).mean(-1, keepdims=True) + CONFIG["rms_norm_eps"]) * scale


def sigmoid(x):
    return 1 / (1 + np.exp(-x))


def gated(x, name, layer):
    gate, up, down = (weight(layer, f"mlp.{name}.{part}_proj.weight") for part in ["gate", "up", "down"])
    hidden = x @ gate.T
    return (hidden * sigmoid(hidden) * (x @ up.T)) @ down.T


def shared(layer, x):
    return sigmoid(x @ weight(layer, "mlp.shared_expert_gate.weight").T) * gated(x, "shared_expert", layer)


def scores(layer, x):
    return x @ weight(layer, "mlp.gate.weight").T


def best(scores):
    """The experts that are chosen, the likeliest first."""
    return np.argsort(-scores, -1, kind="stable")[:, :CHOSEN]


def route(layer, x):
    """The experts of each row and their weights, `[n, CHOSEN]`."""
    logits = scores(layer, x)
    likely = np.exp(logits - logits.max(-1, keepdims=True))
    likely /= likely.sum(-1, keepdims=True)
    return best(logits), np.take_along_axis(likely, best(logits), -1)


def experts(layer, x, chosen, weights):
    """Sums of weighted outputs; an expert below 0 is none."""
    sums = np.zeros_like(x)
    for expert in range(EXPERTS):
        rows, slots = np.nonzero(chosen == expert)
        if len(rows):
            sums[rows] += weights[rows, slots, None] * gated(x[rows], f"experts.{expert}", layer)
    return sums


def rotate(x):
    """`[n, heads, head_dim]`, at positions from 0."""
    half = x.shape[-1] // 2
    angles = np.arange(len(x))[:, None, None] / CONFIG["rope_parameters"]["rope_theta"] ** (np.arange(half) / half)
    sin, cos = np.sin(angles).astype(np.float32), np.cos(angles).astype(np.float32)
    a, b = x[..., :half], x[..., half:]
    return np.concatenate([a * cos - b * sin, b * cos + a * sin], -1)


def attend(layer, hidden, ahead=None):
    """Attention of `hidden [n, t, WIDTH]`, and the mass that each row receives. With `ahead`, each of these rows is in the place of the one
    in `hidden`, and sees the earlier ones of `hidden`."""
    mixed, mass = np.empty_like(hidden), np.empty(hidden.shape[:2], np.float32)

    def project(rows):
        rows = norm(rows, weight(layer, "input_layernorm.weight"))
        parts = (rows @ weight(layer, f"self_attn.{p}_proj.weight").T + weight(layer, f"self_attn.{p}_proj.bias") for p in "qkv")
        q, k, v = (part.reshape(len(rows), HEADS, -1) for part in parts)
        return [part.transpose(1, 0, 2) for part in (rotate(q) / math.sqrt(q.shape[-1]), rotate(k), v)]

    for index, rows in enumerate(hidden):
        q, k, v = project(rows)
        own = project(ahead[index]) if ahead is not None else (q, k, v)
        seen = own[0].astype(np.float32) @ k.transpose(0, 2, 1)
        diagonal = np.arange(len(rows))
        seen[:, diagonal, diagonal] = (own[0] * own[1]).sum(-1)
        seen[:, ~np.tri(len(rows), dtype=bool)] = -np.inf
        seen = np.exp(seen - seen.max(-1, keepdims=True))
        seen /= seen.sum(-1, keepdims=True)
        mass[index] = seen.sum((0, 1))
        values = seen @ v + seen[:, diagonal, diagonal, None] * (own[2] - v)
        mixed[index] = values.transpose(1, 0, 2).reshape(len(rows), WIDTH) @ weight(layer, "self_attn.o_proj.weight").T
    return mixed, mass


def forward(ids, routed):
    """The last layer's output for `ids [n, t]`. `routed(layer, x, residual, mass)` gives the sums of routed experts, all `[n * t, ..]`."""
    hidden = WEIGHTS["model.embed_tokens.weight"][ids]
    for layer in range(LAYERS):
        mixed, mass = attend(layer, hidden)
        hidden = hidden + mixed
        x = norm(hidden, weight(layer, "post_attention_layernorm.weight")).reshape(-1, WIDTH)
        sums = routed(layer, x, hidden.reshape(-1, WIDTH), mass)
        hidden = hidden + (sums + shared(layer, x)).reshape(hidden.shape)
    return hidden


def predictions(hidden):
    """Logarithms of the next token's probabilities."""
    logits = norm(hidden, WEIGHTS["model.norm.weight"]) @ WEIGHTS["lm_head.weight"].T
    logits -= logits.max(-1, keepdims=True)
    return logits - np.log(np.exp(logits).sum(-1, keepdims=True))


def exact(layer, x, residual, mass):
    return experts(layer, x, *route(layer, x))


if __name__ == "__main__":
    golden = tensors(FIXTURE / "golden/reference.safetensors")
    expected = golden["logits"] - golden["logits"].max(-1, keepdims=True)
    expected -= np.log(np.exp(expected).sum(-1, keepdims=True))
    error = np.abs(predictions(forward(golden["input_ids"], exact)) - expected).max() / np.abs(golden["logits"]).max()
    print(f"largest logit error, relative to the largest logit: {error:.1e}")
