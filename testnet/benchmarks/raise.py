#!/usr/bin/env python3
"""Raises every expert of a mesh from Q4 to Q8 in the middle of a streamed answer, and prints the gaps between tokens.

    raise.py COEL MODEL

COEL is the program, MODEL a checkpoint folder. Starts a mesh of one node in a temporary folder, imports the model, asks
for q4, begins a long answer, asks for q8 after its 50th token, and prints one JSON document: tokens before, during and
after the change, the largest gap in each, how long the change took, and the precisions that the answer's usage names.
"""
import json
import sys
import threading
import time

from harness import LOOPBACK, Node, cleanup, events, until

COEL, MODEL = sys.argv[1:]
TOKENS = 1500


def precisions(node):
    """How many experts the node holds at which precision."""
    return {name: count for name, count in node.status()["own"]["precisions"].items() if count}


def main():
    with cleanup() as stack:
        node = Node(stack, [COEL], *LOOPBACK, "--memory", "2GiB")
        node.start("up", "--new")
        node.run("model", "import", "--wait", MODEL)
        set_precision(node, "q4")
        node.until_ready()
        print(json.dumps(measure(node)))


def set_precision(node, precision):
    node.run("model", "precision", precision)
    until(precision, lambda: set(precisions(node)) == {precision}, poll_s=0.1, limit_s=60)


def measure(node):
    body = {
        "prompt": "Once upon a time", "max_tokens": TOKENS, "stream": True, "temperature": 1.0, "seed": 1,
        "stream_options": {"include_usage": True},
    }
    times, usage, change = [], None, {}

    def raise_all():
        change["from"] = time.monotonic()
        set_precision(node, "q8")
        change["to"] = time.monotonic()

    raising = threading.Thread(target=raise_all)
    for event in events(f"{node.api}/v1/completions", body):
        usage = event.get("usage") or usage
        times.append(time.monotonic())
        if len(times) == 50:
            raising.start()
    raising.join()
    gaps = list(zip(times, (after - before for before, after in zip(times, times[1:]))))
    during = [gap for at, gap in gaps if change["from"] <= at <= change["to"]]
    others = [gap for at, gap in gaps if not change["from"] <= at <= change["to"]]
    return {
        "experts": sum(precisions(node).values()),
        "seconds": round(change["to"] - change["from"], 2),
        "tokens": len(times),
        "tokens_during": len(during),
        "largest_gap_ms_during": round(1e3 * max(during), 1),
        "largest_gap_ms_otherwise": round(1e3 * max(others), 1),
        "usage": usage,
    }


main()
