"""The cut between two equal machines after ten requests, and their prefill of 512 tokens over one machine's.

    python3 testnet/benchmarks/cut.py target/release/coel MODEL [STARTS]

A machine is one core. MODEL is a GGUF file, or a folder that every start slices to Q4, which takes minutes. In every other
start, beginning with the second, busy loops share one machine's core until the model serves. The last start also measures
prefill. The lone machine runs afterwards, because the pair would take it for outside load and move their cut.

The nodes' logs, with every timing and planning decision, stay in the folder that the first line of output names.
"""

import json
import os
import random
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import harness

COEL, MODEL, *REST = sys.argv[1:]
STARTS = int(REST[0]) if REST else 2
FLAGS = [*harness.LOOPBACK, "--device", "cpu", "--memory", "4GiB", "--kv-tokens", "1024", "--priority", "normal"]
FLAGS += ["--precision", "q4", "--trunk", "q4"] if Path(MODEL).is_dir() else []
LOGS = Path(tempfile.mkdtemp(prefix="coel-cut-"))
LOGGED = ["mesh::planning::leader", "deployment::stages::worker", "deployment::hosting::driver::speed"]
TOKENS = range(100, 24_000)
ROUNDS = 5


def on(core: int) -> list[str]:
    return ["taskset", "-c", str(core)]


def request(node: harness.Node, prompt_tokens: int, max_tokens: int) -> float:
    """The seconds that a completion of an uncached prompt takes."""
    body = {"prompt": random.choices(TOKENS, k=prompt_tokens), "max_tokens": max_tokens}
    start = time.monotonic()
    with harness.post(f"{node.api}/v1/completions", body) as reply:
        reply.read()
    return time.monotonic() - start


def prefill(node: harness.Node) -> float:
    return round(statistics.median(512 / request(node, 512, 1) for _ in range(ROUNDS)), 1)


def cut(node: harness.Node) -> int:
    """The first layer of the second stage, once both serve and no move is pending."""

    def read() -> int:
        status = node.status()
        deployment = status.get("deployment") or {}
        starts = [stage["layers"][0] for stage in deployment.get("stages", []) if stage["state"] == "running"]
        return max(starts) if status["readiness"]["ready"] and len(starts) == 2 and not deployment["pending"] else 0

    harness.until("two stages", read, poll_s=1)
    return read() or cut(node)


def serve(stack: ExitStack, machines: int, name: str) -> harness.Node:
    first, *others = [harness.Node(stack, [COEL], *FLAGS) for _ in range(machines)]
    for core, node in enumerate([first, *others]):
        node.log = LOGS / f"{name}-core{core}.log"
    first.start("up", "--new", "--split", "layers" if others else "auto", under=on(0))
    for core, node in enumerate(others, 1):
        node.start("join", first.run("invite"), under=on(core))
    first.run("model", "import", MODEL)
    first.until_ready()
    return first


os.environ.setdefault("RUST_LOG", ",".join(["warn,coel=info", *(f"coel_node::{module}=debug" for module in LOGGED)]))
print(json.dumps({"logs": str(LOGS)}), flush=True)
for start in range(STARTS):
    with harness.cleanup() as stack:
        is_disturbed = start % 2 == 1
        with ExitStack() as load:
            for _ in range(2 if is_disturbed else 0):
                harness.spawn(load, *on(1), "sh", "-c", "while :; do :; done")
            two = serve(stack, 2, f"start{start}")
            before = cut(two)
        for _ in range(10):
            request(two, 256, 16)
        time.sleep(3)
        print(json.dumps({"disturbed": is_disturbed, "first_cut": before, "cut": cut(two)}), flush=True)
        if start == STARTS - 1:
            both = prefill(two)
with harness.cleanup() as stack:
    alone = prefill(serve(stack, 1, "alone"))
print(json.dumps({"tokens_s": [alone, both], "two_over_one": round(both / alone, 2)}), flush=True)
