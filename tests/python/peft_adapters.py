"""Checks coel's import, export and merging of LoRA adapters against PEFT itself, by comparing logits.

    python tests/python/peft_adapters.py COEL [--model DIR] [--only TEXT]
    python tests/python/peft_adapters.py --record

COEL is the `coel` binary. Needs torch, transformers 5 and peft 0.19.1 or later, and no node. By default it runs on the bundled
model and on a tiny checkpoint of every family; `--model` runs one case on another checkpoint instead.

Import: PEFT saves a random adapter, and `coel eval --adapter` must reproduce PEFT's logits. Export: coel rewrites that adapter,
and PEFT must compute the same logits from the new folder. Exit code: 0 if all checks pass, 1 if one fails.

`--record` rewrites model/adapters/recorded, with which the Rust tests check both directions without torch.
"""

import argparse
import json
import re
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file

ROOT = Path(__file__).resolve().parents[2]
BUNDLED = ROOT / "model/fixture"
FAMILIES = ROOT / "model/tests/families"
RECORDED = ROOT / "model/adapters/recorded"
WEIGHTS, CONFIG = "adapter_model.safetensors", "adapter_config.json"

# Relative to the largest logit. Another order of additions in float32 is off by about 1e-6.
ERROR_MAX = 1e-4
# An adapter must move the logits by at least this much, or agreement would prove nothing.
EFFECT_MIN = 100 * ERROR_MAX

ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
SHARED = [f"shared_expert.{name}_proj" for name in ("gate", "up", "down")]
GATE_UP, DOWN = "experts.gate_up_proj", "experts.down_proj"
FUSED: dict[str, Any] = {"target_modules": ATTENTION, "target_parameters": [GATE_UP, DOWN]}
# Every projection of a mixer that an adapter can update.
MIXERS = r"model\.(language_model\.)?layers\.\d+\.(self|linear)_attn\.(compressor\.)?(?!kv_b|o_a)\w+_proj\w*"
GLM5_MIXERS = MIXERS.replace("compressor", "forget_gate")
# PEFT refuses Mamba's `out_proj`.
NEMOTRON: dict[str, Any] = {
    "target_modules": r".*\.mixer\.(shared_experts\.)?(?!out_)\w+_proj",
    "target_parameters": ["experts.up_proj", DOWN],
}

Tensors = dict[str, torch.Tensor]


class Failed(Exception):
    """A check did not hold."""


def distance(found: torch.Tensor, expected: torch.Tensor) -> float:
    return float((found - expected).abs().max() / expected.abs().max())


def require_close(what: str, error: float) -> float:
    if not error <= ERROR_MAX:
        raise Failed(f"{what}: logits differ by {error:.1e}")
    return error


def edit(folder: Path, tensors: Callable[[Tensors], Tensors] = dict, **config: object) -> None:
    """Rewrites an adapter's tensors, and keys of its configuration."""
    edited = {name: tensor.contiguous().clone() for name, tensor in tensors(load_file(folder / WEIGHTS)).items()}
    (folder / WEIGHTS).unlink()
    save_file(edited, folder / WEIGHTS)
    (folder / CONFIG).write_text(json.dumps(json.loads((folder / CONFIG).read_text()) | config))


class Bench:
    """One base model, in transformers and in coel."""

    def __init__(self, coel: Path, path: Path, scratch: Path) -> None:
        self.coel, self.path, self.scratch, self.folders = coel, path, scratch, 0
        needs_images = path.name in ("glm5-next", "kimi-k25", "qwen3-vl-moe")
        loader = transformers.AutoModelForImageTextToText if needs_images else transformers.AutoModelForCausalLM
        self.model = loader.from_pretrained(path, dtype=torch.float32).eval()
        torch.manual_seed(0)
        self.tokens = torch.randint(3, min(self.model.config.get_text_config().vocab_size, 4096), (1, 24))
        self.base = self.model(self.tokens).logits

    def folder(self) -> Path:
        self.folders += 1
        return self.scratch / f"adapter-{self.folders}"

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        command = [str(part) for part in (self.coel, *arguments, "--model", self.path, "--json")]
        return subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)

    def random_adapter(self, **options: Any) -> Path:
        """Saves an adapter in which the factors that PEFT initializes to zero are random too."""
        config = LoraConfig(**{"r": 4, "lora_alpha": 6, "task_type": "CAUSAL_LM", **options})
        adapted, folder = get_peft_model(self.model, config), self.folder()
        for name, parameter in adapted.named_parameters():
            if "lora_B" in name or "lora_embedding_A" in name:
                parameter.normal_(std=0.05)
        adapted.save_pretrained(folder, save_embedding_layers=False)
        self.model = adapted.unload()
        return folder

    @contextmanager
    def loaded(self, folder: Path) -> Iterator[PeftModel]:
        with warnings.catch_warnings():
            warnings.filterwarnings("error", message=".*(missing adapter keys|did not match|Unexpected keyword).*")
            adapted = PeftModel.from_pretrained(self.model, folder)
        try:
            yield adapted
        finally:
            self.model = adapted.unload()

    def peft_logits(self, folder: Path) -> torch.Tensor:
        with self.loaded(folder) as adapted:
            logits: torch.Tensor = adapted(self.tokens).logits
        if distance(logits, self.base) < EFFECT_MIN:
            raise Failed(f"the adapter moves the logits by only {distance(logits, self.base):.1e}")
        return logits

    def evaluate(self, folder: Path, expected: torch.Tensor) -> subprocess.CompletedProcess[str]:
        reference = self.scratch / "reference.safetensors"
        save_file({"input_ids": self.tokens, "greedy": self.tokens.clone(), "logits": expected}, reference)
        return self.run("eval", "--device", "cpu", "--adapter", folder, "--reference", reference)

    def check_import(self, folder: Path, expected: torch.Tensor) -> float:
        done = self.evaluate(folder, expected)
        found = re.search(r'"max_rel_logit_error": *([-+.e\d]+)', done.stdout)
        if not found:
            raise Failed(f"coel eval failed: {done.stderr.strip()}")
        return require_close("import", float(found[1]))

    def merge(self, *arguments: object) -> Path:
        out = self.folder()
        done = self.run("adapter", "merge", *arguments, "--out", out)
        if done.returncode:
            raise Failed(f"coel adapter merge failed: {done.stderr.strip()}")
        return out

    def check_both_ways(self, folder: Path, expected: torch.Tensor) -> str:
        imported = self.check_import(folder, expected)
        # A merge that gives its second input no weight is an import followed by an export.
        exported = distance(self.peft_logits(self.merge(folder, folder, "--weights", "1,0")), expected)
        require_close("export", exported)
        return f"effect {distance(expected, self.base):.1e}, import {imported:.1e}, export {exported:.1e}"


def saved(bench: Bench, dtype: torch.dtype = torch.float32, **options: Any) -> str:
    """An adapter as today's PEFT saves it."""
    folder = bench.random_adapter(**options)
    edit(folder, lambda tensors: {name: tensor.to(dtype) for name, tensor in tensors.items()})
    return bench.check_both_ways(folder, bench.peft_logits(folder))


def by_expert(tensors: Tensors, name: str, rank: int) -> tuple[torch.Tensor, torch.Tensor]:
    """A as [expert, rank, in] and B as [out, rank, expert], for the fused lora_A called `name`."""
    a, b = tensors[name], tensors[name.replace("lora_A", "lora_B")]
    return a.reshape(-1, rank, a.shape[1]), b.reshape(b.shape[0], rank, -1)


def fused_names(tensors: Tensors) -> list[str]:
    return [name for name in tensors if ".experts." in name and "lora_A" in name]


def few_experts(bench: Bench) -> str:
    """Only every other expert is trained, as in adapters that coel trains."""

    def clear(tensors: Tensors) -> Tensors:
        for name in fused_names(tensors):
            by_expert(tensors, name, 4)[1][:, :, ::2] = 0
        return tensors

    folder = bench.random_adapter(**FUSED)
    edit(folder, clear)
    return bench.check_both_ways(folder, bench.peft_logits(folder))


def old_orientation(bench: Bench, parameters: list[str]) -> str:
    """Granite as PEFT 0.18 and transformers 4 save it: other names, and the factors of the transposed update."""

    def transpose(tensors: Tensors) -> Tensors:
        old = {name: tensor for name, tensor in tensors.items() if ".experts." not in name}
        for name in fused_names(tensors):
            a, b = by_expert(tensors, name, 4)
            module = "input_linear" if "base_layer" in name or DOWN not in parameters else "output_linear"
            prefix = f"{name.split('.experts.')[0]}.{module}"
            old[f"{prefix}.lora_A.weight"] = b.permute(2, 1, 0).flatten(0, 1)
            old[f"{prefix}.lora_B.weight"] = a.permute(2, 1, 0).flatten(1, 2)
        return old

    folder = bench.random_adapter(target_modules=ATTENTION, target_parameters=parameters)
    expected = bench.peft_logits(folder)
    edit(folder, transpose, peft_version="0.18.0")
    return bench.check_both_ways(folder, expected)


def expert_modules(bench: Bench, block: str, names: list[str]) -> str:
    """One module for each of gate, up and down of each expert, as in transformers 4. PEFT converts these when it loads them."""
    count, hidden, width = bench.model.model.layers[0].mlp.experts.down_proj.shape

    def add_experts(tensors: Tensors) -> Tensors:
        for layer in range(bench.model.config.num_hidden_layers):
            for expert in range(count):
                for name, (outputs, inputs) in zip(names, [(width, hidden)] * 2 + [(hidden, width)], strict=True):
                    module = f"base_model.model.model.layers.{layer}.{block}.experts.{expert}.{name}"
                    tensors[f"{module}.lora_A.weight"] = torch.randn(4, inputs) / inputs**0.5
                    tensors[f"{module}.lora_B.weight"] = torch.randn(outputs, 4) * 0.1
        return tensors

    folder = bench.random_adapter(target_modules=["q_proj"])
    edit(folder, add_experts, target_modules=["q_proj", *names], target_parameters=None, peft_version=None)
    return bench.check_both_ways(folder, bench.peft_logits(folder))


def merged(bench: Bench) -> str:
    """A merge must compute what the weighted sum of the adapters' weight changes does."""
    inputs = [bench.random_adapter(**FUSED), bench.random_adapter(target_modules=["q_proj"], target_parameters=[DOWN], r=2)]
    base = {name: tensor.clone() for name, tensor in bench.model.state_dict().items()}
    mean = {name: torch.zeros_like(tensor) for name, tensor in base.items()}
    for folder, share in zip(inputs, [0.25, 0.75], strict=True):
        with bench.loaded(folder) as adapted:
            adapted.merge_adapter()
        for name, tensor in bench.model.state_dict().items():
            mean[name] += share * tensor
        bench.model.load_state_dict(base)
    bench.model.load_state_dict(mean)
    expected = bench.model(bench.tokens).logits
    bench.model.load_state_dict(base)

    exact = bench.merge(*inputs, "--weights", "1,3")
    # Naming an input twice adds to the rank and not to the product, so truncation must lose nothing.
    truncated = bench.merge(*inputs, inputs[1], "--weights", "1,1,2", "--rank", 6)
    errors = [require_close("merge", distance(bench.peft_logits(folder), expected)) for folder in (exact, truncated)]
    return f"exact {errors[0]:.1e}, by SVD {errors[1]:.1e}, import {bench.check_import(truncated, expected):.1e}"


def refused(bench: Bench, cause: str, **options: Any) -> str:
    done = bench.evaluate(bench.random_adapter(**options), bench.base)
    if done.returncode == 0 or cause not in done.stdout + done.stderr:
        raise Failed(f"expected an error that names {cause}, got: {done.stdout} {done.stderr}")
    return "refused"


def record(bench: Bench, **options: Any) -> None:
    """Keeps an adapter as PEFT saved it, and each weight change that PEFT makes of it times the vector sin(0), sin(1), ..."""
    folder, out = bench.random_adapter(r=2, **options), RECORDED / bench.path.name
    changes = {}
    with bench.loaded(folder) as adapted:
        for name, module in adapted.get_base_model().named_modules():
            if hasattr(module, "get_delta_weight"):
                change = module.get_delta_weight("default")
                if change.dim() == 3 and bench.path.name == "gpt-oss":
                    # Into [expert, out, in], with the gate's outputs first.
                    change = change.mT
                    if module.parameter_name == "gate_up_proj":
                        change = torch.cat([change[:, ::2], change[:, 1::2]], 1)
                name = f"{name.removesuffix('.base_layer')}.{getattr(module, 'parameter_name', 'weight')}"
                changes[name] = change @ torch.arange(change.shape[-1]).sin()
    out.mkdir(parents=True, exist_ok=True)
    save_file(changes, out / "changes.safetensors")
    (out / WEIGHTS).write_bytes((folder / WEIGHTS).read_bytes())
    config = json.loads((folder / CONFIG).read_text()) | {"base_model_name_or_path": bench.path.name}
    (out / CONFIG).write_text(json.dumps(config, indent=2) + "\n")


Cases = dict[str, Callable[[Bench], str]]

CASES: dict[Path, Cases] = {
    BUNDLED: {"fused experts": partial(saved, **FUSED), "shared expert": partial(saved, target_modules=SHARED)},
    FAMILIES / "granite-moe": {
        "fused experts": partial(saved, **FUSED),
        "some experts": few_experts,
        "gate_up_proj alone": partial(saved, target_modules=[], target_parameters=[GATE_UP]),
        "down_proj alone": partial(saved, target_modules=[], target_parameters=[DOWN]),
        "old orientation": partial(old_orientation, parameters=[GATE_UP, DOWN]),
        "old orientation, square": partial(old_orientation, parameters=[GATE_UP]),
        "patterns": partial(
            saved, **FUSED, rank_pattern={DOWN: 2, "layers.1.self_attn.q_proj": 7}, alpha_pattern={r".*\.gate_up_proj": 20}
        ),
        "all-linear": partial(saved, target_modules="all-linear"),
        "merge": merged,
    },
    FAMILIES / "mixtral": {
        "fused experts": partial(saved, **FUSED),
        "expert modules": partial(expert_modules, block="block_sparse_moe", names=["w1", "w3", "w2"]),
        "router": partial(refused, cause="the router", target_modules="all-linear"),
    },
    FAMILIES / "olmoe": {
        "fused experts, F16": partial(saved, dtype=torch.float16, **FUSED),
        "expert modules": partial(expert_modules, block="mlp", names=["gate_proj", "up_proj", "down_proj"]),
    },
    FAMILIES / "qwen2-moe-normed": {
        "shared and routed experts": partial(saved, target_modules=SHARED, target_parameters=[GATE_UP, DOWN]),
    },
    FAMILIES / "qwen2-moe-step-2": {
        "dense and sparse layers": partial(saved, target_modules=["gate_proj", "up_proj", "down_proj"]),
    },
    FAMILIES / "qwen3-moe": {"fused experts, rsLoRA": partial(saved, use_rslora=True, **FUSED), "merge": merged},
    FAMILIES / "llama": {
        "all-linear, BF16": partial(saved, dtype=torch.bfloat16, target_modules="all-linear"),
        "one layer": partial(saved, target_modules=["q_proj", "down_proj"], layers_to_transform=[1]),
        "DoRA": partial(refused, cause="DoRA", target_modules=ATTENTION, use_dora=True),
        "modules_to_save": partial(refused, cause="modules_to_save", target_modules=ATTENTION, modules_to_save=["norm"]),
        "head": partial(refused, cause="the output head", target_modules=["lm_head"]),
        "embedding": partial(refused, cause="the token embedding", target_modules=["embed_tokens"]),
    },
    FAMILIES / "qwen2": {
        "default targets": saved,
        "bias": partial(refused, cause="a trained bias", bias="lora_only"),
    },
    FAMILIES / "qwen3": {
        "patterns, rsLoRA": partial(
            saved, target_modules="all-linear", use_rslora=True, rank_pattern={"up_proj": 9}, alpha_pattern={"[qk]_proj": 3}
        ),
    },
}
for family in [
    *("deepseek-v3", "deepseek-v4", "gemma4", "gemma4-dense", "glm4-moe", "glm4-moe-lite", "gpt-oss", "kimi-k25"),
    *("minimax-m2", "qwen3-next", "qwen3-vl-moe", "qwen3_5", "qwen3_5-moe", "qwen4-exp", "deepseek-v32", "glm-moe-dsa"),
]:
    experts = None if family in ("gemma4-dense", "qwen3_5") else [GATE_UP, DOWN]
    CASES[FAMILIES / family] = {"mixers and experts": partial(saved, target_modules=MIXERS, target_parameters=experts)}
CASES[FAMILIES / "glm5-next"] = {
    "mixers and experts": partial(saved, target_modules=GLM5_MIXERS, target_parameters=[GATE_UP, DOWN])
}
CASES[FAMILIES / "nemotron-h-latent"] = {"mixers and experts": partial(saved, **NEMOTRON)}
CASES[FAMILIES / "deepseek-v3"]["kv_b_proj"] = partial(refused, cause="head by head", target_modules=["kv_b_proj"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("coel", type=Path, nargs="?")
    mode.add_argument("--record", action="store_true")
    parser.add_argument("--model", type=Path, help="a checkpoint with experts, to check instead of the small ones")
    parser.add_argument("--only", default="", help="run the cases whose model or name contains this")
    arguments = parser.parse_args()
    torch.set_grad_enabled(False)
    transformers.logging.disable_progress_bar()
    if arguments.record:
        mixers = [(family, MIXERS) for family in ("gemma4", "gpt-oss", "qwen3-next")]
        for family, modules in [("granite-moe", ATTENTION), ("qwen2-moe-normed", SHARED), ("glm5-next", GLM5_MIXERS), *mixers]:
            with tempfile.TemporaryDirectory() as scratch:
                bench = Bench(Path(), FAMILIES / family, Path(scratch))
                record(bench, target_modules=modules, target_parameters=[GATE_UP, DOWN])
        with tempfile.TemporaryDirectory() as scratch:
            record(Bench(Path(), FAMILIES / "nemotron-h-latent", Path(scratch)), **NEMOTRON)
        return 0

    failures, count, start = 0, 0, time.monotonic()
    for path, cases in ({arguments.model: {"some experts": few_experts}} if arguments.model else CASES).items():
        for name, case in cases.items():
            if arguments.only not in f"{path.name}: {name}":
                continue
            count += 1
            with tempfile.TemporaryDirectory() as scratch:
                try:
                    print(f"ok    {path.name}: {name}: {case(Bench(arguments.coel, path, Path(scratch)))}", flush=True)
                except Failed as failure:
                    failures += 1
                    print(f"FAIL  {path.name}: {name}: {failure}", flush=True)
    print(f"{count - failures} of {count} cases passed in {time.monotonic() - start:.0f} s")
    return int(failures > 0 or count == 0)


if __name__ == "__main__":
    sys.exit(main())
