"""Three real nodes beside real competing processes: how soon peers see the load, and what it costs decode.

    python3 testnet/benchmarks/outside_load.py CHECKPOINT ROUNDS target/release/coel

Two hosts hold every expert at q4, and the home holds only the trunk. The home and the idle host share the first core, since
they compute in turns. The other host shares the last core with four busy loops. Shedding is off, so only dispatch reacts.

Each round decodes without load, then with it, then with the loaded host suspended and marked down while the loops still run.
Finally another process takes a quarter of the machine's memory. Needs two cores and `taskset`.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from typing import Any

CHECKPOINT, ROUNDS, *COEL = sys.argv[1:]
FIRST_CORE, LAST_CORE = min(os.sched_getaffinity(0)), max(os.sched_getaffinity(0))
WINDOW_S, LIMIT_S, POLL_S = 5, 600, 0.05
FLAGS = ["--listen", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--mdns", "false", "--device", "cpu"]
FLAGS += ["--precision", "q4", "--trunk", "q8", "--kv-tokens", "512"]
REQUEST = {"prompt": "The history of the bicycle begins", "max_tokens": 96, "temperature": 0, "stream": True}
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))
TAKE_MEMORY = "import sys; taken = b'x' * int(sys.argv[1]); print(flush=True); sys.stdin.read()"


def spawn(stack: ExitStack, core: int | None, *command: str, **options: Any) -> subprocess.Popen[bytes]:
    pinned = [] if core is None else ["taskset", "-c", str(core)]
    process = stack.enter_context(subprocess.Popen([*pinned, *command], **options))
    stack.callback(process.kill)
    return process


def until(condition: Callable[[], object], poll_s: float = 0.5) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("timed out")
        time.sleep(poll_s)


class Node:
    def __init__(self, stack: ExitStack, name: str, core: int | None, *how: str) -> None:
        self.stack, self.name, self.data = stack, name, stack.enter_context(tempfile.TemporaryDirectory())
        self.start(core, *how)

    def start(self, core: int | None, *how: str) -> None:
        command = [*COEL, *how, *FLAGS, "--name", self.name, "--data", self.data]
        env = os.environ | {"COEL_SHED": "false", "COEL_SPLIT": "experts"}
        self.process = spawn(self.stack, core, *command, env=env, stderr=subprocess.DEVNULL)
        until(lambda: self.process.poll() is not None or self.status(), POLL_S)
        if self.process.poll() is not None:
            sys.exit(f"{self.name} did not start: {' '.join(command)}")
        self.api: str = self.status()["api"]

    def ask(self, *command: str) -> str:
        done = subprocess.run([*COEL, *command, "--data", self.data], capture_output=True, text=True, check=False)
        return done.stdout.strip()

    def status(self) -> Any:
        return json.loads(self.ask("status", "--json") or "null")

    def is_ready(self, replicas: int) -> bool:
        status = self.status()
        return bool(status["readiness"]["ready"] and status["replicas_min"] >= replicas)

    def rows_served(self) -> float:
        with HTTP.open(f"{self.api}/metrics") as reply:
            return next(float(line.split()[1]) for line in reply if line.startswith(b"coel_rows_served_total "))

    def view_of(self, other: "Node") -> Any:
        return next(node for node in self.status()["nodes"] if node["name"] == other.name)


class Decoder(threading.Thread):
    """Repeats one request, and records when each token arrives."""

    def __init__(self, api: str) -> None:
        super().__init__(daemon=True)
        self.api, self.is_done = api, False
        self.times: list[list[float]] = []
        self.replies: list[str] = []

    def run(self) -> None:
        body, headers = json.dumps(REQUEST).encode(), {"Content-Type": "application/json"}
        while not self.is_done:
            self.times.append([])
            text = ""
            with HTTP.open(urllib.request.Request(f"{self.api}/v1/completions", body, headers)) as reply:
                for line in reply:
                    if line.startswith(b"data: {") and (piece := json.loads(line[6:])["choices"][0]["text"]):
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
        spawn(stack, LAST_CORE, "sh", "-c", "while :; do :; done")


def seconds_until_seen(peers: list[Node], host: Node, condition: Callable[[Any], object]) -> float:
    start = time.monotonic()
    until(lambda: all(condition(peer.view_of(host)) for peer in peers), POLL_S)
    return time.monotonic() - start


def assemble(stack: ExitStack) -> tuple[Node, Node, Node]:
    idle = Node(stack, "idle", None, "up", "--new")
    subprocess.run([*COEL, "model", "import", CHECKPOINT, "--data", idle.data], check=True, stdout=subprocess.DEVNULL)
    until(lambda: idle.is_ready(1))
    ledger = idle.status()["own"]["ledger"]
    fixed_bytes = ledger["trunk_bytes"] + ledger["kv_bytes_reserved"] + ledger["buffer_bytes"]
    # The import used every core. A node counts its threads when it starts.
    idle.process.terminate()
    idle.process.wait()
    idle.start(FIRST_CORE, "up")
    until(lambda: idle.is_ready(1))
    loaded = Node(stack, "loaded", LAST_CORE, "join", idle.ask("invite"))
    until(lambda: loaded.is_ready(2))
    home = Node(stack, "home", FIRST_CORE, "join", idle.ask("invite"), "--memory", str(fixed_bytes + (1 << 16)))
    until(lambda: home.is_ready(2))
    print("experts:", {node["name"]: node["experts"] for node in home.status()["nodes"]}, flush=True)
    return home, idle, loaded


def measure_round(home: Node, idle: Node, loaded: Node, decoder: Decoder) -> dict[str, float]:
    unloaded = decoder.measure()
    with ExitStack() as loops:
        saturate(loops)
        first = decoder.measure()
        before = idle.rows_served(), loaded.rows_served()
        later = decoder.measure()
        idle_rows, loaded_rows = idle.rows_served() - before[0], loaded.rows_served() - before[1]
        loaded.process.send_signal(signal.SIGSTOP)
        until(lambda: home.view_of(loaded)["liveness"] == "down")
        without = decoder.measure()
    loaded.process.send_signal(signal.SIGCONT)
    until(lambda: (view := home.view_of(loaded))["liveness"] == "up" and view["compute_headroom"] > 0.7)
    return {
        "tokens/s without load": unloaded,
        f"tokens/s in the first {WINDOW_S} s of load": first,
        f"tokens/s in the next {WINDOW_S} s": later,
        "tokens/s without the loaded host": without,
        "first window over without": first / without,
        "next window over without": later / without,
        "percent of the next window's rows on the loaded host": 100 * loaded_rows / (idle_rows + loaded_rows),
    }


def measure_visibility(peers: list[Node], loaded: Node) -> dict[str, float]:
    with ExitStack() as loops:
        saturate(loops)
        begun = seconds_until_seen(peers, loaded, lambda view: view["compute_headroom"] < 0.4)
    ended = seconds_until_seen(peers, loaded, lambda view: view["compute_headroom"] > 0.9)
    return {"seconds until both peers see CPU load": begun, "seconds until both see it end": ended}


def measure_memory(peers: list[Node], loaded: Node) -> dict[str, float]:
    before = peers[0].view_of(loaded)["memory_headroom"]
    quarter = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE") // 4
    with ExitStack() as stack:
        command = [sys.executable, "-c", TAKE_MEMORY, str(quarter)]
        taker = spawn(stack, LAST_CORE, *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert taker.stdout and taker.stdout.readline()
        start, seen = time.monotonic(), []
        while time.monotonic() < start + WINDOW_S:
            headroom = max(peer.view_of(loaded)["memory_headroom"] for peer in peers)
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
    with ExitStack() as stack:
        home, idle, loaded = assemble(stack)
        os.sched_setaffinity(0, {FIRST_CORE})
        decoder = Decoder(home.api)
        decoder.start()
        until(lambda: decoder.replies or not decoder.is_alive())
        report([measure_round(home, idle, loaded, decoder) for _ in range(int(ROUNDS))])
        decoder.is_done = True
        decoder.join()
        print(f"{len(decoder.replies)} replies, {len(set(decoder.replies))} distinct")
        report([measure_visibility([home, idle], loaded) for _ in range(int(ROUNDS))])
        report([measure_memory([home, idle], loaded)])


main()
