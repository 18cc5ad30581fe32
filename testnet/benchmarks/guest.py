"""What a node at the default priority takes from other programs, and how often an idle one wakes.

    python3 testnet/benchmarks/guest.py share CHECKPOINT target/release/coel
    python3 testnet/benchmarks/guest.py wakeups CHECKPOINT target/release/coel

`share` keeps nodes busy beside busy loops, each process in a session of its own, with local or with forwarded requests. `wakeups` counts the voluntary context
switches of all threads of an idle node: alone, in a mesh of three with two models, and with one of the three switched off.
Needs two otherwise idle cores, `taskset` and `setsid`.
"""

import json
import os
import random
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from http.client import HTTPException
from pathlib import Path

from harness import LOOPBACK, Node, cleanup, post, spawn

MODE, CHECKPOINT, *COEL = sys.argv[1:]
FLAGS = [*LOOPBACK, "--listen", "/ip4/127.0.0.1/udp/0/quic-v1", "--device", "cpu"]
BUSY_S, IDLE_S = 10, 30


def serving(stack: ExitStack, under: list[str], *flags: str) -> Node:
    node = Node(stack, COEL, *FLAGS, *flags)
    node.start("up", "--new", under=under)
    node.run("model", "import", "--wait", CHECKPOINT, "--name", "first")
    node.until_ready()
    return node


def ask(node: Node, model: str = "first", is_forwarded: bool = False) -> None:
    prompt = f"{random.random()} Once upon a time" * 20
    body = {"model": model, "prompt": prompt, "max_tokens": 200, "ignore_eos": True}
    with post(f"{node.api}/v1/completions", body, {"X-Forwarded-For": "192.0.2.1"} if is_forwarded else {}) as reply:
        reply.read()


def keep_busy(node: Node, is_forwarded: bool) -> None:
    with suppress(OSError, HTTPException):
        while True:
            ask(node, is_forwarded=is_forwarded)


def cpu_seconds(pids: list[int]) -> float:
    stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def share(cores: int, count: int, priority: str) -> None:
    under = ["setsid", "taskset", "-c", ",".join(map(str, sorted(os.sched_getaffinity(0))[:cores]))]
    with cleanup() as stack:
        flags = {"local": [], "forwarded": ["--trust-proxy"]}.get(priority, ["--priority", priority])
        nodes = [serving(stack, under, *flags) for _ in range(count)]
        for node in nodes * 4:
            threading.Thread(target=keep_busy, args=[node, priority == "forwarded"], daemon=True).start()
        pids = [node.process.pid for node in nodes]
        loops: list[int] = []
        while len(loops) <= cores:
            time.sleep(2)
            ours, theirs = cpu_seconds(pids), cpu_seconds(loops)
            time.sleep(BUSY_S)
            ours, theirs = (cpu_seconds(pids) - ours) / BUSY_S, (cpu_seconds(loops) - theirs) / BUSY_S
            print(f"{priority}, {cores} cores: {count} nodes use {ours:.2f}, {len(loops)} loops {theirs:.2f}", flush=True)
            loops.append(spawn(stack, *under, "sh", "-c", "while :; do :; done").pid)


def switches(node: Node) -> dict[Path, int]:
    counts = {}
    for thread in Path(f"/proc/{node.process.pid}/task").iterdir():
        with suppress(OSError):
            counts[thread] = int((thread / "status").read_text().split("\nvoluntary_ctxt_switches:")[1].split()[0])
    return counts


def count_wakeups(what: str, nodes: list[Node]) -> None:
    time.sleep(IDLE_S)
    counts = [switches(node) for node in nodes]
    before = [sum(threads.values()) for threads in counts]
    # Threads that end meanwhile keep their last count.
    for _ in range(IDLE_S):
        time.sleep(1)
        for threads, node in zip(counts, nodes, strict=True):
            threads.update(switches(node))
    rates = [(sum(threads.values()) - start) / IDLE_S for threads, start in zip(counts, before, strict=True)]
    print(f"{what}: {', '.join(f'{rate:.1f}' for rate in rates)} wakeups/s", flush=True)


def variant(stack: ExitStack) -> str:
    """The checkpoint with another configuration, which makes it another model."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    for file in Path(CHECKPOINT).resolve().iterdir():
        if file.name == "config.json":
            (folder / file.name).write_text(json.dumps(json.loads(file.read_text()) | {"rms_norm_eps": 2e-6}))
        else:
            (folder / file.name).symlink_to(file)
    return str(folder)


def wakeups() -> None:
    with cleanup() as stack:
        nodes = [serving(stack, [])]
        ask(nodes[0])
        count_wakeups("alone", nodes)
        for _ in range(2):
            nodes.append(Node(stack, COEL, *FLAGS))
            nodes[-1].start("join", nodes[0].run("invite"))
        nodes[0].run("model", "import", "--wait", variant(stack), "--name", "second")
        for node in nodes:
            ask(node)
            ask(node, "second")
        count_wakeups("three nodes, founder first", nodes)
        nodes.pop().stop()
        count_wakeups("one of them off", nodes)


if MODE == "share":
    for case in [(1, 1, "normal"), (1, 1, "low"), (2, 1, "local"), (1, 2, "forwarded"), (2, 1, "forwarded")]:
        share(*case)
elif MODE == "wakeups":
    wakeups()
else:
    sys.exit(__doc__)
