"""A machine with a real node: its process, command line, HTTP API and disk."""

import contextlib
import http.client
import itertools
import json
import os
import shlex
import signal
import socket
import subprocess
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from checkpoints import ALL_MARKS
from faults import Fault, Unanswered, Unsettled, eventually

# Below the testnet's and the ephemeral range, so that nothing else takes the port of a stopped node.
PORTS = range(12_000, 20_000)
PORT_COUNTER = itertools.count(os.getpid() * 977)
ENVIRONMENT = {
    "COEL_MDNS": "false",
    "COEL_DEVICE": "cpu",
    "COEL_THREADS": "1",
    "COEL_PRIORITY": "normal",
    "COEL_KV_TOKENS": "512",
    # Slices would give other log-probabilities than the files.
    "COEL_PRECISION": "exact",
    "COEL_TRUNK": "exact",
    # The test machine's load and free space must not affect the nodes.
    "COEL_TEST_LOAD": "load.json",
    "COEL_TEST_DISK": f"{64 << 30}/{128 << 30}",
}


@dataclass
class Site:
    """The surroundings that the machines of one history share."""

    coel: Path
    folder: Path
    hub_url: str
    timeout_s: float
    transcript: list[str] = field(default_factory=list)

    def environment(self) -> dict[str, str]:
        return ENVIRONMENT | {"HOME": str(self.folder), "HF_ENDPOINT": self.hub_url}

    def note(self, text: str) -> None:
        self.transcript += [f"# {line}" for line in text.splitlines()]


def free_port() -> int:
    while True:
        port = PORTS[next(PORT_COUNTER) % len(PORTS)]
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


@cache
def marks_in(blob: Path) -> frozenset[bytes]:
    data = blob.read_bytes()
    return frozenset(mark for mark in ALL_MARKS if mark in data)


class Machine:
    def __init__(self, site: Site, name: str, is_client: bool = False) -> None:
        self.site = site
        self.name = name
        self.is_client = is_client
        self.data = site.folder / name
        self.log = site.folder / f"{name}.log"
        self.api_port = free_port()
        self.peer_port = free_port()
        self.process: subprocess.Popen[bytes] | None = None

    def __repr__(self) -> str:
        return self.name

    @property
    def is_up(self) -> bool:
        return self.process is not None

    def start(self, *command: str) -> None:
        words = [*command, "--data", self.name, "--name", self.name, "--memory", "0" if self.is_client else "1GiB"]
        words += ["--api", f"127.0.0.1:{self.api_port}", "--listen", f"/ip4/127.0.0.1/tcp/{self.peer_port}"]
        self.site.transcript.append(f"coel {shlex.join(words)} & {self.name}=$!")
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [self.site.coel, *words],
                cwd=self.site.folder,
                env=self.site.environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        eventually(lambda: self.request("/healthz"), self.site.timeout_s)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.process:
            self.site.transcript.append(f"kill -{how.name[3:]} ${self.name}; wait ${self.name}")
            self.process.send_signal(how)
            self.await_exit()

    def await_exit(self) -> None:
        assert self.process
        try:
            self.process.wait(self.site.timeout_s)
        except subprocess.TimeoutExpired:
            raise Fault("a node does not exit", self) from None
        self.process = None

    def check_alive(self) -> None:
        if self.process and self.process.poll() is not None:
            raise Fault("a node exits by itself", f"{self}: {self.log.read_text(errors='replace')[-600:]}")

    def run(self, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Runs a user's command, and adds it to the transcript."""
        settings = [f"{key}={value}" for key, value in variables.items()]
        self.site.transcript.append(shlex.join([*settings, "coel", *command, "--data", self.name]))
        ended = self.execute(command, variables)
        if ended.returncode:
            self.site.note(f"exit {ended.returncode}: {ended.stderr.strip()}")
        return ended

    def must(self, *command: str) -> str:
        ended = self.run(*command)
        if ended.returncode:
            verb = command[1] if command[0] in ("model", "weights") else command[0]
            raise Fault(f"{verb} fails", ended.stderr.strip())
        return ended.stdout.strip()

    def query(self, command: str) -> Any:
        """The JSON of a command that changes nothing."""
        ended = self.execute((command, "--json"), {})
        if not ended.stdout:
            raise Unsettled(f"{command} fails", f"{self}: {ended.stderr}")
        return json.loads(ended.stdout)

    def execute(self, command: tuple[str, ...], variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
        self.check_alive()
        try:
            return subprocess.run(
                [self.site.coel, *command, "--data", self.name],
                cwd=self.site.folder,
                env=self.site.environment() | variables,
                input="",
                capture_output=True,
                text=True,
                timeout=self.site.timeout_s,
                check=False,
            )
        except subprocess.TimeoutExpired as expired:
            raise Fault("a command hangs", f"{shlex.join(command)} on {self}: {expired.stderr!r}") from None

    def request(self, path: str, body: object = None, timeout_s: float | None = None) -> tuple[int, str]:
        self.check_alive()
        connection = http.client.HTTPConnection("127.0.0.1", self.api_port, timeout=timeout_s or self.site.timeout_s)
        try:
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            reply = connection.getresponse()
            return reply.status, reply.read().decode()
        except TimeoutError:
            raise Unanswered("a request hangs", f"{path} on {self}: {str(body)[:100]}") from None
        except (OSError, http.client.HTTPException) as error:
            raise Unsettled("a node does not reply", f"{path} on {self}: {error}") from None
        finally:
            connection.close()

    def blobs(self) -> dict[Path, frozenset[bytes]]:
        """Each stored file, with the marks of the weights in it."""
        found = {}
        for folder, _, names in os.walk(self.data / "blobs"):
            for path in [Path(folder, name) for name in names]:
                with contextlib.suppress(FileNotFoundError):
                    found[path] = marks_in(path)
        return found
