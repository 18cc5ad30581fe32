#!/usr/bin/env python3
"""Runs openai-agents, pydantic-ai and the AI SDK against a node: a tool loop with a typed result, streamed and not.

A client in `clients` takes a base URL, an API (`chat`, `responses` or `messages`) and `streamed` or `whole`. It prints
the arguments that its tool got and its parsed results as JSON. The model is scripted by `clients/weather.*`, and gives
the right answer only if the whole history reaches it. The needs and the isolation are those of run.py, plus `venv`.
"""

import argparse
import http.client
import json
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from harness import API, CONTEXT, absolute, node, run_isolated, start_loopback, summarize
from scripted import write_replies

HERE = Path(__file__).resolve().parent
CLIENTS = HERE / "clients"
EXPECTED = {"calls": ["Oslo"], "result": {"city": "Oslo", "celsius": -7}}
FOLLOW_UP = {"follow_up": {"fahrenheit": 19}}
# The id of an item, a response or a call. A recording has `fc_ID`, `msg_ID`, `resp_ID` or `ID` instead.
REPLY_ID = re.compile(r'"(?:(fc_|msg_|resp_)\w+|[0-9a-f]{9})"')


@dataclass(frozen=True)
class Framework:
    name: str
    client: str
    apis: list[str]
    # Whether it asks a second question on the Responses API, which refers to the stored first answer.
    follows_up: bool


FRAMEWORKS = [
    Framework("openai-agents", "openai_agents_loop.py", ["responses", "chat"], True),
    Framework("pydantic-ai", "pydantic_ai_loop.py", ["responses", "chat", "messages"], False),
    Framework("ai-sdk", "ai_sdk_loop.mjs", ["responses", "chat", "messages"], True),
]


class Recorder(ThreadingHTTPServer):
    """A proxy for the node that keeps the requests."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.requests: list[dict[str, Any]] = []
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Forwarder(BaseHTTPRequestHandler):
    server: Recorder

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append({"route": self.path, "body": json.loads(REPLY_ID.sub(r'"\1ID"', body.decode()))})
        connection = http.client.HTTPConnection(API.removeprefix("http://"))
        connection.request("POST", self.path, body, dict(self.headers))
        with connection.getresponse() as reply:
            self.send_response(reply.status)
            self.send_header("Content-Type", reply.headers["Content-Type"])
            self.end_headers()
            self.wfile.write(reply.read())

    def log_message(self, format: str, *args: Any) -> None:
        pass


def install(packages: Path) -> None:
    if not (packages / "venv" / "bin" / "pip").exists():
        subprocess.run([sys.executable, "-m", "venv", packages / "venv"], check=True)
    pip = [packages / "venv" / "bin" / "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "--requirement", CLIENTS / "requirements.txt"], check=True)
    # Node.js looks for packages beside the program.
    for name in ["package.json", "ai_sdk_loop.mjs"]:
        shutil.copy(CLIENTS / name, packages)
    subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund"], cwd=packages, check=True)


def play(framework: Framework, api: str, mode: str, url: str, options: argparse.Namespace) -> bool:
    if framework.client.endswith(".py"):
        program = [options.packages / "venv" / "bin" / "python", CLIENTS / framework.client]
    else:
        program = [shutil.which("node") or sys.exit("node is not on PATH"), options.packages / framework.client]
    command = ["timeout", str(options.timeout), *program, url, api, mode]
    ended = subprocess.run(command, env={"HOME": options.isolated}, capture_output=True, text=True, check=False)
    expected = EXPECTED | (FOLLOW_UP if framework.follows_up and api == "responses" else {})
    # A framework may print notices before the result.
    passed = ended.returncode == 0 and json.loads(ended.stdout.splitlines()[-1]) == expected
    print(f"{'PASSED' if passed else 'FAILED'} {framework.name} {api} {mode}", flush=True)
    if not passed:
        print(f"expected {json.dumps(expected)}\n{ended.stdout}{ended.stderr[-3000:]}", flush=True)
    return passed


def play_all(framework: Framework, options: argparse.Namespace) -> list[bool]:
    recorder = Recorder() if options.record else None
    passed, recorded = [], []
    for api in framework.apis:
        for mode in ["whole", "streamed"]:
            passed.append(play(framework, api, mode, recorder.url if recorder else API, options))
            if recorder:
                recorded += [{"step": step} | request for step, request in enumerate(recorder.requests)]
                recorder.requests.clear()
    if recorder and all(passed):
        lines = "".join(f"{json.dumps(request)}\n" for request in recorded)
        (HERE / "requests" / f"{framework.name}.jsonl").write_text(lines)
    return passed


def isolated(options: argparse.Namespace, folder: Path) -> int:
    start_loopback()
    template, replies = (CLIENTS / "weather.jinja").read_text(), json.loads((CLIENTS / "weather.json").read_text())
    write_replies(folder / "scripted", template, replies, CONTEXT)
    chosen = [framework for framework in FRAMEWORKS if framework.name in options.frameworks or not options.frameworks]
    with node(options.coel, folder / "scripted", folder, options.timeout):
        passed = [one for framework in chosen for one in play_all(framework, options)]
    return summarize(passed, folder)


def main() -> int:
    names = [framework.name for framework in FRAMEWORKS]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("frameworks", nargs="*", help=f"some of {', '.join(names)} [default: all]")
    parser.add_argument("--coel", type=absolute, default="target/release/coel", help="the program to test")
    parser.add_argument("--packages", type=absolute, metavar="DIR", help="install the frameworks here, or reuse them")
    parser.add_argument("--record", action="store_true", help="rewrite the requests that the default tests replay")
    parser.add_argument(
        "--timeout", type=int, default=300, metavar="SECONDS", help="for the node's start and each loop"
    )
    parser.add_argument("--isolated", type=absolute, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.isolated:
        return isolated(options, options.isolated)
    if unknown := set(options.frameworks) - set(names):
        parser.error(f"no framework {min(unknown)}: choose from {', '.join(names)}")
    if not options.coel.is_file():
        sys.exit(f"{options.coel} does not exist: build it, or pass --coel")
    with tempfile.TemporaryDirectory(prefix="coel-frameworks-") as folder:
        packages = options.packages or Path(folder) / "packages"
        install(packages)
        return run_isolated("--packages", str(packages), "--isolated", folder)


if __name__ == "__main__":
    sys.exit(main())
