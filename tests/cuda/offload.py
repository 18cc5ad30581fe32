"""Counts what a node asks of a 12 GB card that holds only some of the experts of Qwen3.6-35B-A3B's shape at Q4_K_M.

The node loads and checks the model with real kernels. The mock then skips arithmetic and replays synthetic routes.
Needs numpy and gguf.
"""

import argparse
import contextlib
import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from devices import HERE, NETWORK, events, on_mock
from gguf import GGUFReader

LAYERS, EXPERTS, TOP_K = 40, 256, 8
# With fewer layers the card shrinks in proportion, except for the part that stands for its context and scratch memory.
CARD_MIB, FIXED_MIB = 12288, 1024
# Assumed for an RTX 3060 beside a desktop CPU, in weight bytes per second: uploads, the CPU's reads, and each CPU row.
RATES = "12000000000/45000000000/300000000000"
PROMPT_TOKENS, REPLY_TOKENS = 4096, 64
TIMEOUT_S = 600
GIB = 1 << 30
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Call(NamedTuple):
    """A line of the trace."""

    name: str
    fields: dict[str, int]

    @classmethod
    def parse(cls, line: str) -> "Call":
        name = " ".join(word for word in line.split() if "=" not in word)
        return cls(name, {key: int(value) for key, value in re.findall(r"(\w+)=(\d+)", line)})


class Row(NamedTuple):
    """A line of the printed table."""

    what: str
    value: float
    limit: float | None = None


class Model:
    def __init__(self, path: Path) -> None:
        self.path = path
        tensors = GGUFReader(path).tensors
        self.matrices = [matrix for tensor in tensors if "_exps" in tensor.name for matrix in tensor.data]
        self.layers = len(self.matrices) // (3 * EXPERTS)
        # The embedding table stays on the host.
        self.trunk_bytes = sum(int(it.n_bytes) for it in tensors if not re.search("_exps|token_embd", it.name))

    def write_marks(self, path: Path) -> None:
        marks = {int.from_bytes(matrix[0, 16:24].tobytes(), "little"): matrix.nbytes for matrix in self.matrices}
        assert len(marks) == len(self.matrices), "the experts' weights must be random"
        path.write_text("".join(f"{mark} {size}\n" for mark, size in marks.items()))


class Node:
    def __init__(self, coel: str, home: Path) -> None:
        self.coel, self.home = coel, home
        self.log = home / "node.log"
        self.api = ""
        self.traced_bytes = 0
        self.allocated_bytes = 0
        self.random = np.random.default_rng(1)

    @contextlib.contextmanager
    def running(self, model: Model, card_mib: int) -> Iterator[None]:
        model.write_marks(self.home / "marks")
        card = {f"MOCK_CUDA_{name.upper()}": str(self.home / name) for name in ("trace", "replay", "marks", "hold")}
        card |= {"MOCK_CUDA_TOTAL_MIB": str(card_mib), "MOCK_CUDA_CAPABILITY": "86", "COEL_TEST_OFFLOAD_RATES": RATES}
        # In RAM, the card's memory would look like other programs' use of the host, and the node would page experts.
        card |= {"MOCK_CUDA_BACKING": str(self.home)}
        environment = on_mock(str(self.home), card | {"RUST_LOG": "info,coel_model::serve=debug"})
        flags = ["--model", str(model.path), "--data", str(self.home / "data"), "--device", "cuda:0", *NETWORK]
        # Without arithmetic a reply repeats one token, so every draft would be accepted.
        command = [str(HERE / "with-mock"), self.coel, "up", *flags, "--speculate", "off"]
        with self.log.open("w") as out, subprocess.Popen(command, env=environment, stdout=out, stderr=out) as process:
            try:
                self.wait_until_loaded(process, model.layers * EXPERTS)
                yield
                events(str(self.home))
            except Exception:
                print(self.log.read_text()[-8000:], file=sys.stderr)
                raise
            finally:
                process.kill()

    def wait_until_loaded(self, process: "subprocess.Popen[bytes]", experts: int) -> None:
        deadline = time.monotonic() + 3 * TIMEOUT_S
        while process.poll() is None and time.monotonic() < deadline:
            status = self.status()
            if status.get("readiness", {}).get("ready") and status["own"]["experts"] == experts:
                assert status["own"]["ledger"]["cpu_offload_bytes"] > 0, "no expert is offloaded from a GPU"
                self.api = status["api"].removesuffix("/v1")
                return
            time.sleep(1)
        raise AssertionError("the node did not load the model")

    def status(self) -> Any:
        command = [self.coel, "status", "--json", "--data", str(self.home / "data")]
        return json.loads(subprocess.run(command, check=False, capture_output=True).stdout or "{}")

    def metric(self, name: str) -> float:
        with HTTP.open(f"{self.api}/metrics", timeout=TIMEOUT_S) as response:
            [value] = re.findall(rf"^{name}(?:{{.*}})? (\S+)$", response.read().decode(), re.MULTILINE)
        return float(value)

    def new_calls(self) -> list[Call]:
        with (self.home / "trace").open() as trace:
            trace.seek(self.traced_bytes)
            lines = [line for line in trace.read().splitlines(keepends=True) if line.endswith("\n")]
        self.traced_bytes += sum(map(len, lines))
        calls = list(map(Call.parse, lines))
        self.allocated_bytes += total_bytes(calls, "allocate") - total_bytes(calls, "free")
        return calls

    def change_topic(self) -> None:
        """Replays routes that follow Zipf's law, with a new ranking of the experts."""
        ranks = 1 + self.random.permutation(EXPERTS)
        arrivals = self.random.exponential(size=(PROMPT_TOKENS, EXPERTS)) * ranks
        draft = self.home / "replay.draft"
        np.savetxt(draft, arrivals.argpartition(TOP_K)[:, :TOP_K], fmt="%d")
        draft.replace(self.home / "replay")

    def complete(self, prompt_tokens: int, tokens: int) -> list[Call]:
        """Returns the driver's calls during a request on a new topic."""
        self.change_topic()
        self.new_calls()
        # Each digit is a token.
        prompt = "".join(map(str, self.random.integers(10, size=prompt_tokens)))
        body = json.dumps({"prompt": prompt, "max_tokens": tokens, "temperature": 0}).encode()
        request = urllib.request.Request(f"{self.api}/v1/completions", body, {"Content-Type": "application/json"})
        with HTTP.open(request, timeout=TIMEOUT_S) as response:
            usage = json.load(response)["usage"]
        assert (usage["prompt_tokens"], usage["completion_tokens"]) == (prompt_tokens, tokens), usage
        return self.new_calls()


def named(calls: list[Call], prefix: str) -> list[dict[str, int]]:
    return [call.fields for call in calls if call.name.startswith(prefix)]


def total_bytes(calls: list[Call], name: str) -> int:
    return sum(fields["bytes"] for fields in named(calls, name))


def round_trips(calls: list[Call]) -> int:
    """The number of downloads that follow new launches on their stream."""
    busy, count = set(), 0
    for name, fields in calls:
        if name.startswith("launch"):
            busy.add(fields["stream"])
        elif name == "download" and fields["stream"] in busy:
            busy.remove(fields["stream"])
            count += 1
    return count


def awaited_matrices(calls: list[Call]) -> int:
    """The copies of matrices on the stream of the kernels, which wait behind them."""
    streams = {launch["stream"] for launch in named(calls, "launch")}
    return sum(matrix["stream"] in streams for matrix in named(calls, "matrix"))


def upload_syncs(calls: list[Call]) -> int:
    """The waits for background uploads: syncs that follow an upload on a stream without kernels."""
    with_kernels = {launch["stream"] for launch in named(calls, "launch")}
    last_copy: dict[int, str] = {}
    count = 0
    for name, fields in calls:
        if name in ("upload", "download"):
            last_copy[fields["stream"]] = name
        elif name == "sync" and fields["stream"] not in with_kernels:
            count += last_copy.get(fields["stream"]) == "upload"
    return count


def decode_with_stalled_copies(node: Node) -> None:
    """Stalls all other streams during a reply, which times out if any token waits for them."""
    hold = node.home / "hold"
    hold.touch()
    calls = node.complete(1, REPLY_TOKENS)
    hold.unlink()
    assert named(calls, "held"), "no copy ran in the background"


def count_prompt(node: Node, model: Model) -> Iterator[Row]:
    calls = node.complete(PROMPT_TOKENS, 1)
    uploads = Counter(fields["index"] for fields in named(calls, "matrix upload"))
    # The last matrix of the load is still queued when the prompt begins.
    experts = len(uploads) // 3
    assert experts, "the prompt uploaded no expert"
    yield Row("prompt: experts uploaded", experts)
    yield Row("prompt: most uploads of one expert", max(uploads.values()), 1)
    yield Row("prompt: syncs per uploaded expert", upload_syncs(calls) / experts, 2)
    yield Row("prompt: downloads of experts", len(named(calls, "matrix download")) / 3, 0)
    yield Row("prompt: round trips per layer", round_trips(calls) / model.layers, 3)
    yield Row("prompt: launches per layer", len(named(calls, "launch")) / model.layers)
    yield Row("prompt: syncs of all threads per layer", len(named(calls, "sync")) / model.layers)
    for direction in ("upload", "download"):
        yield Row(f"prompt: GiB {direction}ed", total_bytes(calls, direction) / GIB)
    # Rows outside streamed chunks count as the CPU's.
    on_gpu = sum(map(int, re.findall(r"rows_on_gpu=(\d+)", node.log.read_text())))
    # The last layer computes its experts only for the last token.
    rows = TOP_K * (PROMPT_TOKENS * (model.layers - 1) + 1)
    assert on_gpu <= rows, f"the GPU computed {on_gpu} expert rows, but the prompt needs {rows}"
    yield Row("prompt: % of expert rows on the CPU", 100 - 100 * on_gpu / rows, 10)


def count_decode(node: Node, model: Model, swaps: int) -> Iterator[Row]:
    counts: Counter[str] = Counter()
    while counts["uploads"] < 3 * swaps:
        calls = node.complete(1, REPLY_TOKENS)
        counts.update(tokens=REPLY_TOKENS, awaited=awaited_matrices(calls), launches=len(named(calls, "launch")))
        counts.update(uploads=len(named(calls, "matrix upload")), allocations=len(named(calls, "allocate")))
        counts.update(syncs=upload_syncs(calls))
        assert counts["tokens"] <= REPLY_TOKENS * (4 + counts["uploads"]), "the cache does not follow the routes"
    yield Row("decode: tokens", counts["tokens"])
    yield Row("decode: swaps", counts["uploads"] // 3)
    yield Row("decode: syncs per uploaded expert", 3 * counts["syncs"] / counts["uploads"], 2)
    yield Row("decode: weight copies that a token waits for", counts["awaited"] / counts["tokens"], 0)
    yield Row("decode: launches per token", counts["launches"] / counts["tokens"])
    yield Row("decode: allocations", counts["allocations"])
    ledger = node.status()["own"]["ledger"]
    used = {"the trunk": model.trunk_bytes, "experts": node.metric("coel_tier_device_bytes")}
    used |= {"caches": ledger["kv_bytes_reserved"], "buffers": ledger["buffer_bytes"]}
    used |= {"the staging area": node.metric("coel_tier_device_staging_bytes")}
    yield Row("memory: GiB reserved", node.allocated_bytes / GIB)
    yield from (Row(f"memory: GiB used by {name}", size / GIB) for name, size in used.items())
    yield Row("memory: GiB reserved but unused", (node.allocated_bytes - sum(used.values())) / GIB, 0.4)
    decode_with_stalled_copies(node)
    yield Row("decode: tokens while a swap is stalled", REPLY_TOKENS)


def show(rows: Iterator[Row]) -> bool:
    """Prints `rows`, and returns whether all are within their limits."""
    passed = True
    for what, value, limit in rows:
        is_within = limit is None or value <= limit
        verdict = "" if limit is None else f"  at most {limit}: {'ok' if is_within else 'FAILED'}"
        print(f"{what:46}{round(value, 3):10g}{verdict}", flush=True)
        passed &= is_within
    return passed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("coel")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--layers", type=int, default=LAYERS, help="the depth of the file to write (default: 40)")
    source.add_argument("--model", type=Path, help="a file of this shape from model/scripts/random_gguf.py")
    parser.add_argument("--swaps", type=int, default=100_000, help="decode until this many (default: 100000)")
    parser.add_argument("--card-mib", type=int, help="the card's memory (default: by the number of layers)")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps the trace, the log and the node's data")
    arguments = parser.parse_args()
    if arguments.layers < 4 or arguments.swaps < 1:
        parser.error("--layers must be at least 4, and --swaps at least 1")
    with tempfile.TemporaryDirectory() as folder:
        home = (arguments.keep or Path(folder, "node")).resolve()
        home.mkdir()
        path = arguments.model or Path(folder, "qwen.gguf")
        if not arguments.model:
            script = HERE.parents[1] / "model/scripts/random_gguf.py"
            shape = ["qwen3.6-35b-a3b", f"--layers={arguments.layers}"]
            subprocess.run([sys.executable, script, *shape, path], check=True)
        model, node = Model(path.resolve()), Node(arguments.coel, home)
        card_mib = arguments.card_mib or FIXED_MIB + (CARD_MIB - FIXED_MIB) * model.layers // LAYERS
        print(f"{model.layers} layers on a card of {card_mib} MiB", flush=True)
        with node.running(model, card_mib):
            passed = [show(count_prompt(node, model)), show(count_decode(node, model, arguments.swaps))]
    sys.exit(not all(passed))


if __name__ == "__main__":
    main()
