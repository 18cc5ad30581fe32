"""The longest pause of a running reply when a second node joins and takes a stage, and when it leaves.

    python3 testnet/benchmarks/pause.py target/release/coel MODEL MEMORY [FLAG...]

Both nodes get `--memory MEMORY` and the flags. The first line of output is the longest gap without a change. Each
further one is followed by what the nodes had in memory at the switch, and what they still had to read.
"""

import itertools
import sys
import threading
import time
from contextlib import suppress
from http.client import HTTPException

import harness

COEL, MODEL, MEMORY, *REST = sys.argv[1:]
FLAGS = [*harness.LOOPBACK, "--device", "cpu", "--memory", MEMORY, "--priority", "normal", "--shed", "false", *REST]
BODY = {"prompt": list(range(100, 356)), "max_tokens": 1500, "temperature": 0, "ignore_eos": True, "stream": True}
TOKENS_AFTER = 20

gaps: list[float] = []


def chat(node: harness.Node) -> None:
    """Records the time between tokens. Every request but the first finds its prompt cached, so its wait counts too."""
    replies = (harness.events(f"{node.api}/v1/completions", BODY) for _ in itertools.count())
    arrivals = (time.monotonic() for _ in itertools.chain.from_iterable(replies))
    # The node is killed in the middle of a reply.
    with suppress(OSError, HTTPException):
        for earlier, later in itertools.pairwise(arrivals):
            gaps.append(later - earlier)


def stages(node: harness.Node) -> int:
    return len(node.status()["deployment"]["route"] or [])


def report(what: str, since: int, nodes: list[harness.Node]) -> int:
    """Prints the longest of the gaps from `since` on, and returns where the next measurement starts."""
    end = len(gaps) + TOKENS_AFTER
    harness.until("further tokens", lambda: len(gaps) >= end)
    print(f"{what}: {max(gaps[since:end]):.2f} s", flush=True)
    for node in nodes:
        changes = [line for line in node.log.read_text().splitlines() if "changing this node's layers" in line]
        if changes:
            print(" ", changes[-1].rpartition("layers ")[2], flush=True)
    return end


with harness.cleanup() as stack:
    first, second = (harness.Node(stack, [COEL], *FLAGS) for _ in range(2))
    first.start("up", "--new", "--split", "layers")
    first.run("model", "import", MODEL, "--wait")
    first.until_ready()
    threading.Thread(target=chat, args=[first], daemon=True).start()
    measured = report("no change", 0, [])
    second.start("join", first.run("invite"))
    harness.until("two stages", lambda: stages(first) == 2)
    measured = report("join", measured, [first, second])
    second.run("leave")
    harness.until("one stage", lambda: stages(first) == 1)
    report("leave", measured, [first])
