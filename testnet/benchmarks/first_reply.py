"""Times the first reply after an import, on one node and on one of two with a slow link. Needs root.

    first_reply.py target/release/coel MODEL.gguf 12GiB

Each run starts new nodes with that memory budget, and drops the file from the page cache. Prints one JSON document.
"""

import argparse
import json
import os
import statistics
import time
import urllib.error
from pathlib import Path
from subprocess import DEVNULL

from harness import Node, cleanup, post, spawn, until
from shaped import two_hosts


def has_replied(node: Node) -> bool:
    try:
        with post(f"{node.api}/v1/completions", {"prompt": "Hello", "max_tokens": 1}):
            return True
    except urllib.error.HTTPError:
        return False


def first_reply_s(arguments: argparse.Namespace, nodes: int) -> float:
    with cleanup() as stack:
        hosts = two_hosts(stack)
        importer, other = (host.node(stack, arguments.coel, "--memory", arguments.memory) for host in hosts)
        for host in hosts:
            host.limit(arguments.megabits)
        importer.start("up", "--new")
        if nodes == 2:
            other.start("join", importer.run("invite"))
        with Path(arguments.model).open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        start = time.monotonic()
        spawn(stack, *importer.command("model", "import", arguments.model), stdout=DEVNULL, stderr=DEVNULL)
        with hosts[0].visit():
            until("a reply", lambda: has_replied(importer), poll_s=0.1)
        return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("coel")
    parser.add_argument("model")
    parser.add_argument("memory")
    parser.add_argument("--megabits", type=float, default=100, help="the link's speed, per second")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    rounds = [[round(first_reply_s(arguments, nodes), 1) for nodes in (1, 2)] for _ in range(arguments.rounds)]
    alone, pair = zip(*rounds, strict=True)
    ratio = statistics.median(pair) / statistics.median(alone)
    print(json.dumps({"alone_s": alone, "pair_s": pair, "ratio": round(ratio, 2)}))


if __name__ == "__main__":
    main()
