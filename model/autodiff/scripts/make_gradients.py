"""Writes PyTorch's LoRA gradients for some tiny checkpoints of model/tests/families.

    pip install torch transformers safetensors
    python model/autodiff/scripts/make_gradients.py

The result, model/autodiff/src/tests/gradients.safetensors, has `tokens` and, for each family, `NAME.losses` and
`NAME.gradients`. The adapter is not stored: src/tests/support.rs computes the same values. Gradients are in the order of
`LayerAdapter::pairs`, layer by layer, each as A and then the transpose of B. long_gradients.safetensors has the same for
longer sequences.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import torch
import transformers
from safetensors.torch import save_file

CRATE = Path(__file__).resolve().parent.parent
# Between them: multipliers, biases, both kinds of q/k norm, clipping, windows, YaRN, shared experts, dense layers,
# routing weights with and without normalization, and tied and separate heads.
FAMILIES = [
    "granite-moe",
    "llama-tied",
    "mixtral-window",
    "olmoe-clipped",
    "qwen2-moe-windows",
    "qwen3",
    "qwen3-moe-dense-first",
    # Each of the others has operations or a tensor layout of its own.
    "deepseek-v3",
    "deepseek-v32",
    "deepseek-v4",
    "gemma4",
    "glm4-moe",
    "glm4-moe-lite",
    "glm-moe-dsa",
    "glm5-next",
    "glm5-next-shared",
    "gpt-oss",
    "kimi-k25",
    "minimax-m2",
    "nemotron-h",
    "nemotron-h-latent",
    "qwen3-next",
    "qwen3-vl-moe",
    "qwen3_5",
    "qwen3_5-moe",
    "qwen4-exp",
    "qwen4-exp-text",
]
# The modules that can be updated, in the order of `Target`.
MODULES = [
    r"(self_attn|mixer)\.q(_b)?_proj",
    r"(self_attn|mixer)\.k_proj",
    r"(self_attn|mixer)\.v_proj",
    r"(self_attn|linear_attn|mixer)\.(o|o_b|out)_proj",
    *(rf"(mlp|mixer)\.(shared_experts?\.)?{name}_proj" for name in ["gate", "up", "down"]),
    r"self_attn\.q_a_proj",
    r"self_attn\.kv_(a_proj_with_mqa|proj)",
    r"(linear_attn\.in_proj_qkvz?|mixer\.in_proj)",
    r"(linear_attn\.in_proj_z|self_attn\.g_b_proj)",
    r"(linear_attn\.in_proj_ba?|self_attn\.b_proj)",
    r"(linear_attn\.in_proj_a|self_attn\.forget_gate\.f_b_proj)",
    *(rf"self_attn\.compressor\.{name}_proj" for name in ["kv", "gate"]),
    r"self_attn\.forget_gate\.f_a_proj",
    r"self_attn\.g_a_proj",
    *(rf"mixer\.{name}_latent_proj" for name in ["fc1", "fc2"]),
]
SCALE = 1.5


def sequences(length: int) -> torch.Tensor:
    """Four sequences. The second shares a prefix with the first, and the third a longer one with the second."""
    tokens = torch.randint(3, 320, (4, length), generator=torch.Generator().manual_seed(1))
    tokens[1, :4] = tokens[0, :4]
    tokens[2, :7] = tokens[1, :7]
    return tokens


def targets(model: torch.nn.Module, layers: int) -> Iterator[tuple[str, int | None]]:
    """The parameter and expert of each update. Every fourth expert has none."""
    parameters = dict(model.named_parameters())
    for layer in range(layers):
        prefix = rf"model\.(language_model\.)?layers\.{layer}\."
        names = [name for name in parameters if re.match(prefix, name)]
        for module in MODULES:
            yield from ((name, None) for name in names if re.fullmatch(rf"{prefix}{module}\.weight", name))
        fused = [name for end in ["up_proj", "down_proj"] for name in names if name.endswith(end)]
        for expert in range(len(parameters[fused[0]]) if fused else 0):
            yield from ((name, expert) for name in fused if expert % 4 != 3)


def draw(start: int, rows: int, cols: int) -> torch.Tensor:
    """Values in -1/8..1/8 that are exact in float32."""
    values = [(index * index * 2654435761 % 2**32 >> 20) / 2**14 - 0.125 for index in range(start, start + rows * cols)]
    return torch.tensor(values).view(rows, cols).requires_grad_()


def reference(family: str, tokens: torch.Tensor) -> dict[str, torch.Tensor]:
    """Cross-entropy from the third token of each sequence on, then the KL divergence from the base model on the last."""
    needs_images = family in ["glm5-next", "glm5-next-shared", "kimi-k25", "qwen3-vl-moe"]
    loader = transformers.AutoModelForImageTextToText if needs_images else transformers.AutoModelForCausalLM
    model = loader.from_pretrained(
        CRATE.parent / "tests" / "families" / family,
        dtype=torch.float32,
        attn_implementation="eager",
        experts_implementation="eager",
    ).requires_grad_(False)
    weights = {name: parameter.clone() for name, parameter in model.named_parameters() if ".layers." in name}
    leaves: list[torch.Tensor] = []
    for pair, (name, expert) in enumerate(targets(model, model.config.get_text_config().num_hidden_layers)):
        matrix = weights[name][... if expert is None else expert]
        # gpt-oss holds its experts transposed, and the outputs of gate and up alternate.
        is_transposed = family == "gpt-oss" and expert is not None
        outputs, inputs = (matrix.T if is_transposed else matrix).shape
        for cols in [inputs, outputs]:
            leaves.append(draw(sum(leaf.numel() for leaf in leaves), 1 + pair % 2, cols))
        update = SCALE * leaves[-1].T @ leaves[-2]
        if is_transposed and name.endswith("gate_up_proj"):
            update = torch.stack(update.chunk(2), 1).flatten(0, 1)
        matrix += update.T if is_transposed else update

    adapted = torch.func.functional_call(model, weights, (tokens[:, :-1],), {"use_cache": False}).logits.log_softmax(-1)
    base = model(tokens[-1:, :-1]).logits[0].log_softmax(-1)
    entropies = -adapted[:, 1:].gather(2, tokens[:, 2:, None]).flatten()
    losses = torch.cat([entropies, (base.exp() * (base - adapted[-1])).sum(-1)])
    (losses / (1 + torch.arange(len(losses)) % 3)).sum().backward()
    gradients = [torch.zeros_like(leaf) if leaf.grad is None else leaf.grad for leaf in leaves]
    return {f"{family}.losses": losses.detach(), f"{family}.gradients": torch.cat([g.flatten() for g in gradients])}


def write(name: str, families: list[str], tokens: torch.Tensor) -> None:
    tensors = {"tokens": tokens}
    for family in families:
        tensors |= reference(family, tensors["tokens"])
    versions = {"torch": str(torch.__version__), "transformers": transformers.__version__}
    save_file(tensors, CRATE / "src" / "tests" / f"{name}.safetensors", versions)


if __name__ == "__main__":
    write("gradients", FAMILIES, sequences(14))
    write("long_gradients", ["deepseek-v4", "glm5-next", "nemotron-h", "qwen4-exp"], sequences(70)[:2])
