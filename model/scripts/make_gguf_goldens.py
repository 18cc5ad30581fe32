"""Converts the tiny checkpoints of make_references.py to GGUF with llama.cpp's own converter.

    python model/scripts/make_gguf_goldens.py LLAMA_CPP                  # rewrites model/tests/gguf
    python model/scripts/make_gguf_goldens.py LLAMA_CPP --check COEL     # converts every case and runs `coel eval` on it

LLAMA_CPP is a checkout of llama.cpp. Weights stay BF16, MXFP4 or F32, so a file must give the logits that transformers
computed from its checkpoint. The converter's vocabulary step is replaced, because it does not know the tiny tokenizer,
and DeepSeek-V4's FP8 matrices are not rounded to Q8_0.
"""

import argparse
import importlib
import json
import logging
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

TESTS = Path(__file__).resolve().parent.parent / "tests"
# Of a logit, relative to the largest one.
LOGIT_ERROR_MAX = 1e-5


class Case(NamedTuple):
    checkpoint: str
    # Whether the file is kept in the repository: those that coel's own test converter cannot stand in for.
    kept: bool = False
    flags: tuple[str, ...] = ()
    # Replacements for settings that GGUF cannot express. They need a checkpoint and a reference of their own.
    changes: dict[str, Any] | None = None


CASES = [
    Case("llama"),
    Case("llama-3", kept=True),
    Case("llama-tied", flags=("--fuse-qkv",)),
    Case("mixtral", flags=("--split-max-tensors", "8", "--no-tensor-first-split")),
    Case("granite-moe", kept=True),
    Case("granite-hybrid", kept=True),
    Case("qwen2", flags=("--fuse-qkv",)),
    Case("qwen3", changes={"use_sliding_window": False}),
    Case("qwen2-moe-normed", changes={"norm_topk_prob": False, "qkv_bias": True}),
    Case("qwen3-moe"),
    Case("olmoe"),
    Case("qwen3_5-moe", kept=True),
    Case("qwen3_5-moe-text", flags=("--fuse-gate-up-exps", "--no-mtp")),
    Case("gpt-oss-mxfp4", kept=True),
    Case("gpt-oss", changes={"swiglu_limit": 7.0}),
    Case("gemma4", kept=True),
    Case("gemma4-dense"),
    Case("gemma4-per-layer", kept=True),
    Case("gemma4-unified"),
    Case("deepseek-v3", kept=True),
    Case("glm4-moe", kept=True),
    Case("flint", kept=True),
    Case("glm4-moe-lite", changes={"rope_interleave": True, "mlp_layer_types": ["dense", "sparse"],
                                   "first_k_dense_replace": 1}),
    Case("qwen3_5", kept=True, flags=("--no-mtp",)),
    Case("qwen3-next", kept=True, flags=("--no-mtp",)),
    Case("qwen3-vl-moe", kept=True),
    Case("kimi-k2"),
    Case("kimi-k25", kept=True),
    Case("mistral4", kept=True),
    Case("minimax-m2", kept=True),
    Case("hy3", kept=True),
    Case("qwen4-exp", kept=True, flags=("--no-mtp",)),
    Case("deepseek-v4-fp4", kept=True),
    Case("nemotron-h", kept=True),
    Case("nemotron-h-latent", kept=True),
    Case("deepseek-v32", kept=True, flags=("--no-mtp",)),
    Case("glm-moe-dsa", kept=True),
    Case("glm5-next", kept=True),
]


def set_vocab(model: Any) -> None:
    model.get_vocab_base_pre = lambda _tokenizer: "glm4" if "Glm4" in type(model).__name__ else "gpt-2"
    # The converter adds a template of its own to DeepSeek-V4.
    model.gguf_writer.kv_data[0].pop("tokenizer.chat_template", None)
    model._set_vocab_gpt2()


def keep_f32(model: Any, name: str, *_: Any) -> Any:
    """Leaves the other matrices to `--outtype bf16`, which holds FP8 times a power of two exactly."""
    return name in model._dsv4_f32_tensors and importlib.import_module("gguf").GGMLQuantizationType.F32


def with_published_keys(folder: Path, scratch: Path) -> Path:
    """The checkpoint, or a copy with the keys that the converter requires and transformers does not write."""
    config = json.loads((folder / "config.json").read_text())
    if config["model_type"] == "glm5_next":
        text = config["text_config"]
        names = {"num_heads": "num_heads", "head_dim": "head_dim", "short_conv_kernel_size": "conv_kernel_dim",
                 "gate_lower_bound": "lower_bound"}
        text.setdefault("linear_attn_config", {key: text.get(f"linear_{name}") for key, name in names.items()})
        text.update(mla_use_nope=True, first_k_dense_replace=text["mlp_layer_types"].count("dense"))
    elif config["model_type"] == "nemotron_h":
        config["mamba_d_head"] = config["mamba_head_dim"]
    else:
        return folder
    copy = Path(shutil.copytree(folder, scratch / f"{folder.name}-published", dirs_exist_ok=True))
    (copy / "config.json").write_text(json.dumps(config))
    return copy


def convert(folder: Path, file: Path, flags: tuple[str, ...]) -> None:
    converter = importlib.import_module("convert_hf_to_gguf")
    architecture = json.loads((folder / "config.json").read_text())["architectures"][0]
    model_class = converter.get_model_class(architecture)
    # Mistral's class passes all its work to one of its inner classes.
    getattr(model_class, "Mistral4Model", model_class).set_vocab = set_vocab
    if architecture == "DeepseekV4ForCausalLM":
        model_class.tensor_force_quant = keep_f32
    sys.argv = ["convert", str(folder), "--outfile", str(file), "--outtype", "bf16", "--model-name", "tiny", *flags]
    converter.main()


def checkpoint(case: Case, scratch: Path) -> Path:
    """The folder with the case's checkpoint and reference."""
    if case.changes is None:
        return next(folder for kind in ("families", "quantized") if (folder := TESTS / kind / case.checkpoint).is_dir())
    references = importlib.import_module("make_references")
    references.FAMILIES[case.checkpoint][1].update(case.changes)
    folder = scratch / f"{case.checkpoint}-changed"
    folder.mkdir(exist_ok=True)
    references.make_checkpoint(case.checkpoint, folder)
    references.save_file(references.reference_of(folder)[0], folder / "reference.safetensors")
    return folder


def check(coel: Path, model: Path, reference: Path) -> bool:
    # burn computes quantized weights in f32, where the tuned kernels round activations to int8.
    executor = "burn" if "fp4" in model.name else "tuned"
    command = [coel, "eval", "--model", model, "--reference", reference, "--executor", executor, "--json"]
    run = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    if not run.stdout:
        print(f"{model.name}: {run.stderr.strip()}")
        return False
    report = json.loads(run.stdout)
    error, equal, total = (report[key] for key in ("max_rel_logit_error", "greedy_equal", "greedy_total"))
    print(f"{model.name}: logit error {error:.1e}, {equal} of {total} greedy tokens equal", flush=True)
    return bool(error <= LOGIT_ERROR_MAX and equal == total)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("llama_cpp", type=Path, help="a checkout of llama.cpp")
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these checkpoints")
    parser.add_argument("--check", type=Path, metavar="COEL", help="the coel binary that evaluates every case")
    parser.add_argument("--out", type=Path, help="convert every case into this folder, and keep it")
    arguments = parser.parse_args()
    sys.path.insert(0, str(arguments.llama_cpp))
    sys.dont_write_bytecode = True
    logging.basicConfig(level=logging.ERROR)
    everything = arguments.check or arguments.out
    passed = True
    with tempfile.TemporaryDirectory() as temporary:
        scratch = arguments.out or Path(temporary)
        for case in CASES:
            if not (everything or case.kept) or (arguments.names and case.checkpoint not in arguments.names):
                continue
            out = scratch / case.checkpoint if everything else TESTS / "gguf"
            out.mkdir(parents=True, exist_ok=True)
            try:
                folder = checkpoint(case, scratch)
                convert(with_published_keys(folder, scratch), out / f"{case.checkpoint}.gguf", case.flags)
            except Exception:
                logging.getLogger(__name__).exception("%s was not converted", case.checkpoint)
                passed = False
                continue
            # The converter leaves out Mistral's query scale, so only the `gguf::` tests can check that file.
            if arguments.check and case.checkpoint != "mistral4":
                passed &= check(arguments.check, out, folder / "reference.safetensors")
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    main()
