"""Runs nodes of any release on loopback, with only the flags and JSON fields that every release has."""

import json
import os
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Json = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
MODEL = "upgraded"
PROMPT = [5, 17, 42, 99, 7]
HANG_LIMIT_S = 180
ENVIRONMENT = {key: value for key, value in os.environ.items() if not key.startswith("COEL_")}
# Nodes report no outside load, however busy this machine is.
ENVIRONMENT["COEL_TEST_LOAD"] = "load.json"
ENVIRONMENT["COEL_TEST_DISK"] = f"{64 << 30}/{1 << 40}"


def free_port() -> int:
    """A port that is free for both TCP and UDP."""
    while True:
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind(("127.0.0.1", 0))
            try:
                udp.bind(tcp.getsockname())
            except OSError:
                continue
            return int(tcp.getsockname()[1])


class Node:
    """A data folder, fixed ports, and the process that runs on them."""

    def __init__(self, folder: Path, name: str, binary: Path, memory: str, kv_tokens: int = 128) -> None:
        self.name, self.binary = name, binary
        self.limits = ["--memory", memory, "--kv-tokens", str(kv_tokens)]
        self.data, self.log = folder / name, folder / f"{name}.log"
        self.port, self.api = free_port(), free_port()
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *command: str) -> None:
        flags = ["--data", str(self.data), "--name", self.name, *self.limits]
        flags += ["--api", f"127.0.0.1:{self.api}", "--mdns", "false", "--device", "cpu"]
        for transport in (f"udp/{self.port}/quic-v1", f"tcp/{self.port}"):
            flags += ["--listen", f"/ip4/127.0.0.1/{transport}"]
        with self.log.open("ab") as log:
            arguments = [str(self.binary), *(command or ["up"]), *flags]
            self.process = subprocess.Popen(arguments, stdout=log, stderr=log, env=ENVIRONMENT)

    def stop(self, kill: bool = False) -> None:
        if self.process:
            self.process.kill() if kill else self.process.terminate()
            self.process.wait(HANG_LIMIT_S)
            self.process = None

    def run(self, *command: str, check: bool = True) -> str:
        arguments = [str(self.binary), *command, "--data", str(self.data)]
        ended = subprocess.run(arguments, capture_output=True, text=True, env=ENVIRONMENT, check=False)
        if check and ended.returncode:
            raise RuntimeError(f"coel {' '.join(command)} on {self.name}: {ended.stderr}")
        return ended.stdout.strip()

    def status(self) -> Json:
        status: Json = json.loads(self.run("status", "--json"))
        return status

    def until(self, what: str, wanted: Callable[[Json], object]) -> Json:
        """Polls the status until `wanted` holds."""
        deadline, last = time.monotonic() + HANG_LIMIT_S, ""
        while time.monotonic() < deadline and self.process and self.process.poll() is None:
            try:
                if wanted(status := self.status()):
                    return status
                last = json.dumps({key: status.get(key) for key in ("readiness", "warnings", "nodes")})
            except RuntimeError as error:
                last = str(error)
            time.sleep(0.2)
        raise RuntimeError(f"{self.name} never reached: {what}\n{last}\n{self.log.read_text()[-3000:]}")

    def post(self, route: str, body: Json) -> Json:
        url = f"http://127.0.0.1:{self.api}/v1/{route}"
        request = urllib.request.Request(url, json.dumps(body).encode(), {"content-type": "application/json"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=HANG_LIMIT_S) as reply:
            return dict(json.load(reply))

    def complete(self, model: str = MODEL) -> str:
        body = {"model": model, "prompt": PROMPT, "max_tokens": 12, "temperature": 0}
        return str(self.post("completions", body)["choices"][0]["text"])


def is_settled(status: Json, members: int) -> bool:
    """Whether every member is up and has loaded all that is placed on it."""
    nodes = status["nodes"]
    loaded = all(node["liveness"] in ("up", "self") and node["experts"] == node["experts_ready"] for node in nodes)
    return len(nodes) == members and loaded and bool(status["readiness"]["ready"]) and status["replicas_min"] >= 2


@contextmanager
def mesh(folder: Path, binary: Path, model: Path, memory: str) -> Iterator[list[Node]]:
    """Three voters that serve `model`, which the first has imported."""
    nodes = [Node(folder, name, binary, memory) for name in "abc"]
    try:
        nodes[0].start("up", "--new")
        nodes[0].until("a leader", lambda status: status["leader"])
        for node in nodes[1:]:
            node.start("join", nodes[0].run("invite").splitlines()[0])
            node.until("a leader", lambda status: status["leader"])
        nodes[0].run("model", "import", str(model), "--name", MODEL)
        for node in nodes:
            node.until("three voters", lambda status: all(member["voter"] for member in status["nodes"]))
            node.until("a settled placement", lambda status: is_settled(status, 3))
        yield nodes
    finally:
        for node in nodes:
            node.stop(kill=True)
