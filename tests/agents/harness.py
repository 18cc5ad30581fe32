"""Shared by the checks: a network namespace with only a loopback interface, and a node in it."""

import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

API = "http://127.0.0.1:4680"
CONTEXT = 65536
SYSTEM_PATH = "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"


def absolute(path: str) -> Path:
    return Path(path).resolve()


def run_isolated(*arguments: str) -> int:
    """Runs this program again in new namespaces, with further arguments. No process outlives it."""
    unshare = ["unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    return subprocess.run([*unshare, sys.executable, "-B", *sys.argv, *arguments], check=False).returncode


def start_loopback() -> None:
    if subprocess.check_output(["ip", "route", "show", "table", "all"], env={"PATH": SYSTEM_PATH}):
        sys.exit("--isolated needs a new network namespace, but this one has routes")
    subprocess.run(["ip", "link", "set", "lo", "up"], env={"PATH": SYSTEM_PATH}, check=True)


@contextmanager
def node(coel: Path, model: Path, folder: Path, timeout: int, context: int = CONTEXT) -> Iterator[None]:
    flags = ["--model", str(model), "--kv-tokens", str(context), "--mdns", "false", "--priority", "normal"]
    log = folder / "node.log"
    with log.open("w") as output:
        command = [str(coel), "up", "--data", str(folder / "data"), *flags]
        process = subprocess.Popen(command, env={}, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + timeout
        while not is_ready():
            if process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"The node did not become ready:\n{log.read_text()}")
            time.sleep(0.1)
        yield
    finally:
        process.terminate()
        process.wait()


def is_ready() -> bool:
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{API}/readyz"):
            return True
    except OSError:
        return False


def summarize(passed: list[bool], folder: Path) -> int:
    """Prints the outcome, and returns the exit code."""
    if not all(passed):
        print("The end of the node's log:", *(folder / "node.log").read_text().splitlines()[-20:], sep="\n")
    print(f"{sum(passed)} of {len(passed)} passed")
    return 0 if all(passed) else 1
