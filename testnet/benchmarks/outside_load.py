"""Three real nodes beside real competing processes: how soon peers see the load, and what it costs decode.

    python3 testnet/benchmarks/outside_load.py CHECKPOINT ROUNDS target/release/coel

Two hosts hold every expert at q4, and the home holds only the trunk. The home and the idle host share the first core, since
they compute in turns. The other host shares the last core with four busy loops. Shedding is off, so only dispatch reacts.

Each round decodes without load, then with it, then with the loaded host suspended and marked down while the loops still run.
Finally another process takes a quarter of the machine's memory. Needs two cores and `taskset`.
"""

import os
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from typing import Any

from harness import LOOPBACK, Node, cleanup, events, metrics, spawn, until

CHECKPOINT, ROUNDS, *COEL = sys.argv[1:]
FIRST_CORE, LAST_CORE = min(os.sched_getaffinity(0)), max(os.sched_getaffinity(0))
WINDOW_S, POLL_S = 5, 0.05
FLAGS = [*LOOPBACK, "--device", "cpu", "--shed", "false", "--split", "experts", "--speculate", "off"]
FLAGS += ["--precision", "q4", "--trunk", "q8", "--kv-tokens", "512"]
REQUEST = {"prompt": "The history of the bicycle begins", "max_tokens": 96, "temperature": 0, "stream": True}
TAKE_MEMORY = "import sys; taken = b'x' * int(sys.argv[1]); print(flush=True); sys.stdin.read()"


def on_core(core: int) -> list[str]:
    return ["taskset", "-c", str(core)]


def rows_served(node: Node) -> float:
    return metrics(node.api)["coel_rows_served_total"]


def loaded_host(seen_by: Node) -> Any:
    return next(node for node in seen_by.status()["nodes"] if node["name"] == "loaded")


class Decoder(threading.Thread):
    """Repeats one request, and records when each token arrives."""

    def __init__(self, api: str) -> None:
        super().__init__(daemon=True)
        self.api, self.is_done = api, False
        self.times: list[list[float]] = []
        self.replies: list[str] = []

    def run(self) -> None:
        while not self.is_done:
            self.times.append([])
            text = ""
            for event in events(f"{self.api}/v1/completions", REQUEST):
                if piece := event["choices"][0]["text"]:
                    self.times[-1].append(time.monotonic())
                    text += piece
            self.replies.append(text)

    def measure(self) -> float:
        """Tokens per second over the next window, without the wait for each request's first token."""
        start = time.monotonic()
        time.sleep(WINDOW_S)
        gaps = [end - begin for times in self.times for begin, end in pairwise(times) if end > start]
        if not self.is_alive():
            sys.exit("a request failed")
        return len(gaps) / sum(gaps) if gaps else 0.0


def saturate(stack: ExitStack) -> None:
    for _ in range(4):
        spawn(stack, *on_core(LAST_CORE), "sh", "-c", "while :; do :; done")


def seconds_until_seen(peers: list[Node], condition: Callable[[Any], object]) -> float:
    return until("peers to see the load change", lambda: all(condition(loaded_host(peer)) for peer in peers), POLL_S)


def assemble(stack: ExitStack) -> tuple[Node, Node, Node]:
    home, idle, loaded = (Node(stack, COEL, *FLAGS, "--name", name) for name in ["home", "idle", "loaded"])
    idle.start("up", "--new")
    idle.run("model", "import", "--wait", CHECKPOINT)
    idle.until_ready()
    memory = idle.memory_without_experts()
    # The import used every core. A node counts its threads when it starts.
    idle.stop()
    idle.start("up", under=on_core(FIRST_CORE))
    idle.until_ready()
    loaded.start("join", idle.run("invite"), under=on_core(LAST_CORE))
    loaded.until_ready(2)
    home.start("join", idle.run("invite"), "--memory", memory, under=on_core(FIRST_CORE))
    home.until_ready(2)
    home.until_own_trunk()
    print("experts:", {node["name"]: node["experts"] for node in home.status()["nodes"]}, flush=True)
    return home, idle, loaded


def measure_round(home: Node, idle: Node, loaded: Node, decoder: Decoder) -> dict[str, float]:
    unloaded = decoder.measure()
    with ExitStack() as loops:
        saturate(loops)
        first = decoder.measure()
        before = rows_served(idle), rows_served(loaded)
        later = decoder.measure()
        idle_rows, loaded_rows = rows_served(idle) - before[0], rows_served(loaded) - before[1]
        loaded.process.send_signal(signal.SIGSTOP)
        until("the host to go down", lambda: loaded_host(home)["liveness"] == "down")
        without = decoder.measure()
    loaded.process.send_signal(signal.SIGCONT)
    until("its return", lambda: (view := loaded_host(home))["liveness"] == "up" and view["compute_headroom"] > 0.7)
    return {
        "tokens/s without load": unloaded,
        f"tokens/s in the first {WINDOW_S} s of load": first,
        f"tokens/s in the next {WINDOW_S} s": later,
        "tokens/s without the loaded host": without,
        "first window over without": first / without,
        "next window over without": later / without,
        "percent of the next window's rows on the loaded host": 100 * loaded_rows / (idle_rows + loaded_rows),
    }


def measure_visibility(peers: list[Node]) -> dict[str, float]:
    with ExitStack() as loops:
        saturate(loops)
        begun = seconds_until_seen(peers, lambda view: view["compute_headroom"] < 0.4)
    ended = seconds_until_seen(peers, lambda view: view["compute_headroom"] > 0.9)
    return {"seconds until both peers see CPU load": begun, "seconds until both see it end": ended}


def measure_memory(peers: list[Node]) -> dict[str, float]:
    before = loaded_host(peers[0])["memory_headroom"]
    quarter = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE") // 4
    with ExitStack() as stack:
        command = [sys.executable, "-c", TAKE_MEMORY, str(quarter)]
        taker = spawn(stack, *on_core(LAST_CORE), *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert taker.stdout and taker.stdout.readline()
        start, seen = time.monotonic(), []
        while time.monotonic() < start + WINDOW_S:
            headroom = max(loaded_host(peer)["memory_headroom"] for peer in peers)
            seen.append((time.monotonic() - start, headroom))
            time.sleep(POLL_S)
    final = seen[-1][1]
    settled = next(seconds for seconds, headroom in seen if headroom < final + 0.04)
    return {"memory headroom before": before, "memory headroom after": final, "seconds until both see it": settled}


def report(runs: list[dict[str, float]]) -> None:
    for name in runs[0]:
        figures = [run[name] for run in runs]
        print(f"{name}: {statistics.median(figures):.2f} ({min(figures):.2f} to {max(figures):.2f})", flush=True)


def main() -> None:
    with cleanup() as stack:
        home, idle, loaded = assemble(stack)
        os.sched_setaffinity(0, {FIRST_CORE})
        decoder = Decoder(home.api)
        decoder.start()
        until("a reply", lambda: decoder.replies or not decoder.is_alive())
        report([measure_round(home, idle, loaded, decoder) for _ in range(int(ROUNDS))])
        decoder.is_done = True
        decoder.join()
        print(f"{len(decoder.replies)} replies, {len(set(decoder.replies))} distinct")
        report([measure_visibility([home, idle]) for _ in range(int(ROUNDS))])
        report([measure_memory([home, idle])])


main()
