"""Counts the calls that the CUDA driver gets for one decoded token, with all experts on the mock card.

Usage: counts.py COEL [--all]

Without --all, only the GGUF files of Gemma 4 and Qwen3.5 run.
"""

import argparse
import itertools
import json
import re
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from devices import HERE, events, on_mock

MODELS = HERE.parents[1] / "model/tests"
# "calls" are all of the driver's, once a token's launches and uploads are replayed as graphs.
LIMITS = {"sync": 1, "download": 3, "upload": 7, "calls": 40}
# The last token completes a pooled group in these models, and such a token has launches that are new.
MORE_CALLS = {"qwen4-exp.gguf": 70, "glm5-next.gguf": 80, "deepseek-v4-fp4.gguf": 95}
# The launches of each layer but the first. Qwen3.5 has attention in its third layer, and its float experts take one
# more launch than block types would.
LAYER_LAUNCHES = {"qwen3_5-moe.gguf": [10, 11, 10], "gpt-oss-mxfp4.gguf": [10]}
# No model ends its text early after this prompt.
PROMPT, TOKENS = "b", 5
# Deeper than the models that the limits were set for.
DEEP_LAYERS = 72
# Block types, MXFP4 with biases, and FP8. Each of their quantized matrices is larger than a row's upload.
BURN_MODELS = ["gguf/granite-moe.gguf", "gguf/gpt-oss-mxfp4.gguf", "quantized/deepseek-v3-fp8"]
ROW_BYTES_MAX = 2048


def tokens(coel: str, model: Path, executor: str) -> list[list[str]]:
    """The calls of each token, after the first decode step has uploaded its tables."""
    with tempfile.TemporaryDirectory() as home:
        trace = Path(home, "trace")
        flags = ["--model", str(model), "--device", "cuda:0", "--max-tokens", str(TOKENS), "--speculate", "off"]
        environment = on_mock(home, {"MOCK_CUDA_TRACE": str(trace)})
        command = [str(HERE / "with-mock"), coel, "generate", *flags, "--executor", executor, "--json", PROMPT]
        done = subprocess.run(command, check=False, env=environment, input=b"", capture_output=True, timeout=900)
        assert done.returncode == 0, f"{model}: {done.stderr.decode()}"
        assert json.loads(done.stdout)["completion_tokens"] == TOKENS and events(home), model
        calls = trace.read_text().splitlines()
    # Greedy sampling launches this kernel once per token. burn instead downloads the logits, which end the trace.
    marker = "launch shortlist" if executor == "tuned" else [call for call in calls if call.startswith("download")][-1]
    ends = [index for index, call in enumerate(calls) if call.startswith(marker)][1 - TOKENS :]
    assert len(ends) == TOKENS - 1, f"{model}: only {len(ends)} tokens were traced"
    return [calls[start:end] for start, end in itertools.pairwise(ends)]


def layer_launches(calls: list[str]) -> list[int]:
    """The launches of each layer of a token but the first. A layer with experts ends with `mix`."""
    kernels = [call.split()[1] for call in calls if call.startswith("launch ")]
    ends = [index for index, kernel in enumerate(kernels) if kernel == "mix"]
    return [end - start for start, end in itertools.pairwise(ends)]


def count(coel: str, model: Path) -> Counter[str]:
    """The most calls of each kind in a token, and all calls of the last."""
    most: Counter[str] = Counter()
    totals: list[int] = []
    for calls in tokens(coel, model, "tuned"):
        if expected := LAYER_LAUNCHES.get(model.name):
            assert layer_launches(calls) == expected, f"{model}: layers take {layer_launches(calls)} launches"
        most |= Counter(call.split()[0] for call in calls)
        totals += [int(found[1]) for call in calls if (found := re.match(r"sync .*calls=(\d+)", call))]
    most["calls"] = totals[-1] - totals[-2]
    return most


def burn_weight_uploads(coel: str, model: Path) -> int:
    """The most uploads in a token of the burn executor that are too large for a row or for indices."""
    traces = ("\n".join(calls) for calls in tokens(coel, model, "burn"))
    sizes = (map(int, re.findall(r"^upload bytes=(\d+)", trace, re.MULTILINE)) for trace in traces)
    return max(sum(size > ROW_BYTES_MAX for size in token) for token in sizes)


def deepened(coel: str, family: str, folder: str) -> Path:
    out = Path(folder, f"{family}-{DEEP_LAYERS}-layers")
    like = ["--like", str(MODELS / "families" / family), "--layers", str(DEEP_LAYERS)]
    subprocess.run([coel, "model", "synth", *like, str(out)], check=True, capture_output=True)
    return out


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("coel")
    parser.add_argument("--all", action="store_true")
    arguments = parser.parse_args()
    failed = False
    with tempfile.TemporaryDirectory() as folder, ThreadPoolExecutor(2) as pool:
        models = [MODELS / "gguf/gemma4.gguf", MODELS / "gguf/qwen3_5-moe.gguf"]
        if arguments.all:
            others = ("mixtral", "olmoe", "qwen2", "qwen2-moe-windows", "qwen3", "glm4-moe-lite", "gemma4-dense")
            models = [*sorted(MODELS.glob("gguf/*.gguf")), *(MODELS / "families" / name for name in others)]
            models += [deepened(arguments.coel, family, folder) for family in ("llama", "qwen3-moe")]
        for model, counts in zip(models, pool.map(count, itertools.repeat(arguments.coel), models), strict=True):
            print(f"{model.name:24}", *(f"{kind} {counts[kind]:<4}" for kind in ("launch", *LIMITS)), flush=True)
            limits = LIMITS | {"calls": MORE_CALLS.get(model.name, LIMITS["calls"])}
            failed |= not all(0 < counts[kind] <= limit for kind, limit in limits.items())
    for name in BURN_MODELS:
        uploads = burn_weight_uploads(arguments.coel, MODELS / name)
        print(f"{name:32} weight uploads with --executor burn: {uploads}", flush=True)
        failed |= uploads > 0
    if failed:
        sys.exit(f"a token may take at most {LIMITS}, or these calls: {MORE_CALLS}. burn may upload no weights.")


if __name__ == "__main__":
    main()
