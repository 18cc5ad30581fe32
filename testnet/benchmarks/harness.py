"""Starts and queries the nodes of the benchmark scripts. An `ExitStack` owns every process and folder."""

import json
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

LIMIT_S = 600
LOOPBACK = ["--listen", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--mdns", "false"]
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@contextmanager
def cleanup() -> Iterator[ExitStack]:
    """A stack that also unwinds on SIGTERM."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with ExitStack() as stack:
        yield stack


def spawn(stack: ExitStack, *command: str, **options: Any) -> subprocess.Popen[bytes]:
    process = stack.enter_context(subprocess.Popen(command, **options))
    stack.callback(process.kill)
    return process


def until(what: str, condition: Callable[[], object], poll_s: float = 0.3, limit_s: float = LIMIT_S) -> float:
    """Waits for `condition`, and returns the seconds that it took."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() > start + limit_s:
            sys.exit(f"timed out after {limit_s} s waiting for {what}")
        time.sleep(poll_s)
    return time.monotonic() - start


def post(url: str, body: object, headers: dict[str, str] | None = None) -> HTTPResponse:
    all_headers = {"Content-Type": "application/json", **(headers or {})}
    request = urllib.request.Request(url, json.dumps(body).encode(), all_headers)
    reply: HTTPResponse = HTTP.open(request)
    return reply


def events(url: str, body: object) -> Iterator[Any]:
    """The events of a streamed reply, as they arrive."""
    with post(url, body) as reply:
        yield from (json.loads(line[6:]) for line in reply if line.startswith(b"data: {"))


def metrics(api: str) -> dict[str, float]:
    with HTTP.open(f"{api}/metrics") as reply:
        samples = [line.decode().rsplit(maxsplit=1) for line in reply if not line.startswith(b"#")]
    return {name: float(value) for name, value in samples}


class Node:
    """A temporary data folder, and the process that runs on it with `flags`."""

    def __init__(self, stack: ExitStack, coel: Sequence[str], *flags: str) -> None:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.stack, self.coel, self.flags = stack, coel, flags
        self.data, self.log = folder / "data", folder / "log"

    def command(self, *arguments: str) -> list[str]:
        return [*self.coel, *arguments, "--data", str(self.data)]

    def start(self, *how: str, under: Sequence[str] = ()) -> None:
        """Runs `up` or `join`, under a wrapper such as `taskset`, and waits until the node takes commands."""
        with self.log.open("wb") as log:
            self.process = spawn(self.stack, *under, *self.command(*how, *self.flags), stdout=log, stderr=log)
        until("a node to start", self._responds, poll_s=0.02)
        self.api: str = json.loads((self.data / "node.json").read_text())["api"]

    def _responds(self) -> bool:
        if self.process.poll() is not None:
            sys.exit(f"a node did not start:\n{self.log.read_text()}")
        return subprocess.run(self.command("status", "--json"), capture_output=True, check=False).returncode == 0

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()

    def run(self, *arguments: str) -> str:
        done = subprocess.run(self.command(*arguments), capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"`coel {' '.join(arguments)}` failed:\n{done.stderr}")
        return done.stdout.strip()

    def status(self) -> Any:
        return json.loads(self.run("status", "--json"))

    def until_ready(self, replicas: int = 1) -> None:
        until("the model", lambda: (now := self.status())["readiness"]["ready"] and now["replicas_min"] >= replicas)

    def until_own_trunk(self) -> None:
        """Until its own trunk is loaded, a node can be ready through a peer's."""
        until("the node's trunk", lambda: (ledger := self.status()["own"]["ledger"]) and ledger["trunk_bytes"] > 0)

    def memory_without_experts(self) -> str:
        """The `--memory` at which a node with the same flags holds the trunk and hardly any experts."""
        own = self.status()["own"]
        return str(own["memory_total_bytes"] - own["ledger"]["expert_bytes"] + (1 << 16))
