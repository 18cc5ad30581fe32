"""A Windows node under Wine joins a Linux mesh, runs a stage with the tokens of a single Linux node, and survives a kill."""

import argparse
import json
import os
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = dict[str, Any]

WINE = str(Path(__file__).resolve().parents[2] / ".ci/wine")
TIMEOUT_S = 600
TOKENS = 96
# Nodes report no outside load, however busy this machine is.
ENVIRONMENT = {key: value for key, value in os.environ.items() if not key.startswith("COEL_")}
ENVIRONMENT["COEL_TEST_LOAD"] = "load.json"
ENVIRONMENT["COEL_TEST_DISK"] = f"{64 << 30}/{1 << 40}"
FLAGS = [
    *("--listen", "/ip4/127.0.0.1/tcp/0", "--listen", "/ip4/127.0.0.1/udp/0/quic-v1", "--api", "127.0.0.1:0"),
    *("--mdns", "false", "--device", "cpu", "--precision", "exact", "--trunk", "exact", "--kv-tokens", "1024"),
]
GREEDY: Json = {"temperature": 0}
SAMPLED: Json = {"temperature": 0.9, "top_p": 0.95, "seed": 7}


@dataclass
class Node:
    name: str
    program: list[str]
    data: str
    log: Path
    process: subprocess.Popen[bytes] | None = None

    def start(self, *command: str) -> None:
        with self.log.open("ab") as log:
            arguments = [*self.program, *command, "--data", self.data, "--name", self.name, *FLAGS]
            self.process = subprocess.Popen(arguments, stdout=log, stderr=log, env=ENVIRONMENT)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def stop(self) -> None:
        self.run("stop")
        assert self.process and self.process.wait(TIMEOUT_S) == 0
        self.process = None

    def run(self, *command: str) -> str:
        arguments = [*self.program, *command, "--data", self.data]
        # Not pipes: a command that starts Wine's services leaves its outputs open in them.
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as errors:
            code = subprocess.call(arguments, stdout=out, stderr=errors, env=ENVIRONMENT, timeout=TIMEOUT_S)
            out.seek(0)
            errors.seek(0)
            if code:
                raise RuntimeError(f"coel {' '.join(command)} on {self.name}: {(out.read() + errors.read()).decode()}")
            return out.read().decode().strip()

    def wait(self, stages: int = 0) -> Json:
        """The status once the node runs, and serves on a route of `stages` if that is not 0."""
        deadline, last = time.monotonic() + TIMEOUT_S, ""
        while time.monotonic() < deadline and self.process and self.process.poll() is None:
            try:
                status: Json = json.loads(self.run("status", "--json"))
                if not stages or (status["readiness"]["ready"] and len(status["deployment"]["route"]) == stages):
                    return status
                last = str(status["readiness"])
            except RuntimeError as error:
                last = str(error)
            time.sleep(1)
        raise RuntimeError(f"{self.name} does not serve on {stages} stage(s): {last}")

    def complete(self, stages: int, sampling: Json, interrupt: Callable[[], None] | None = None) -> tuple[Any, Json]:
        """The tokens with their log-probabilities, and the usage record. `interrupt` runs after the first token."""
        api = self.wait(stages)["api"].removeprefix("http://").removesuffix("/v1")
        body = {"prompt": "The history of Australia", "max_tokens": TOKENS, "ignore_eos": True, "logprobs": 1}
        body |= {"stream": True, "stream_options": {"include_usage": True}} | sampling
        headers = {"content-type": "application/json"}
        request = urllib.request.Request(f"http://{api}/v1/completions", json.dumps(body).encode(), headers)
        tokens: list[tuple[str, float]] = []
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT_S) as reply:
            for event in (json.loads(line[5:]) for line in reply if line.startswith(b"data: {")):
                assert "error" not in event, event
                for logprobs in filter(None, (choice.get("logprobs") for choice in event["choices"])):
                    tokens += zip(logprobs["tokens"], logprobs["token_logprobs"], strict=True)
                if tokens and interrupt:
                    interrupt()
                    interrupt = None
        assert len(tokens) == TOKENS, tokens
        return tokens, event["usage"]["coel"]


def check(linux: Node, windows: Node, model: str, memory: str) -> None:
    linux.start("up", "--model", model)
    greedy, sampled = (linux.complete(1, sampling)[0] for sampling in (GREEDY, SAMPLED))
    linux.stop()

    def compare(entry: Node, sampling: Json, expected: Any, interrupt: Callable[[], None] | None = None) -> Json:
        tokens, usage = entry.complete(2, sampling, interrupt)
        assert tokens == expected, f"through {entry.name}:\n{tokens}\none Linux node:\n{expected}"
        assert {stage["node"] for stage in usage["route"]} == {"linux", "windows"}, usage
        print(f"{TOKENS} equal tokens through {entry.name} with {sampling}: {usage['route']}", flush=True)
        return usage

    staged = ["--split", "layers", "--memory", memory]
    linux.start("up", *staged)
    linux.wait()
    windows.start("join", linux.run("invite").splitlines()[0], *staged)
    for entry in (windows, linux):
        compare(entry, GREEDY, greedy)
        compare(entry, SAMPLED, sampled)

    def restart() -> None:
        windows.kill()
        windows.start("up", *staged)

    usage = compare(linux, SAMPLED, sampled, restart)
    assert usage.get("failovers"), f"the kill did not interrupt the request: {usage}"
    compare(windows, GREEDY, greedy)
    windows.run("weights", "verify")
    windows.stop()
    print("the request survived a kill of the Windows node, whose weights are intact")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("coel", help="the Linux binary")
    parser.add_argument("exe", help="the Windows binary")
    parser.add_argument("--model", default="ibm-granite/granite-3.1-1b-a400m-instruct")
    parser.add_argument("--memory", default="2GiB", help="enough for half of the model, and not for all of it")
    options = parser.parse_args()
    # Sets Wine up, which two commands must not do at once.
    subprocess.check_call([WINE, options.exe, "--version"])
    with tempfile.TemporaryDirectory() as folder:
        linux = Node("linux", [options.coel], f"{folder}/linux", Path(folder, "linux.log"))
        data = f"Z:{folder}/Zoë's data".replace("/", "\\")
        windows = Node("windows", [WINE, options.exe], data, Path(folder, "windows.log"))
        try:
            check(linux, windows, options.model, options.memory)
        except BaseException:
            for log in Path(folder).glob("*.log"):
                print(f"-- {log.name}\n{log.read_text(errors='replace')[-6000:]}")
            raise
        finally:
            windows.kill()
            linux.kill()


if __name__ == "__main__":
    main()
