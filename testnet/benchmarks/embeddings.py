#!/usr/bin/env python3
"""Measures an embedding model on one node and on two, each pinned to one core, and prints JSON.

    embeddings.py COEL MODEL [CHAT_MODEL]

The batch is 256 passages of this manual. Rounds alternate between a mesh of one and a mesh of two, and the figures are
medians. With CHAT_MODEL, it also measures decoding and a query on the single node, alone and during indexing.
"""

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import mean, median
from typing import Any

from harness import LOOPBACK, Node, cleanup, metrics, post, until

PASSAGES, WORDS, ROUNDS = 256, 40, 3
# Indexing runs in bursts beside a chat, so a sample must span many of them.
DECODE_S = 4


def passages() -> list[str]:
    pages = sorted((Path(__file__).resolve().parents[2] / "docs").glob("*.md"))
    words = [word for page in pages for word in page.read_text().split() if word.isalpha()]
    return [" ".join(words[index * WORDS : (index + 1) * WORDS]) for index in range(PASSAGES)]


def start(stack: ExitStack, coel: str, core: int, *how: str) -> Node:
    node = Node(stack, [coel], *LOOPBACK, "--threads", "1", "--memory", "3GiB", "--device", "cpu")
    node.start(*how, under=["taskset", "--cpu-list", str(core)])
    return node


def embed(node: Node, texts: list[str]) -> Any:
    with post(f"{node.api}/v1/embeddings", {"input": texts, "encoding_format": "base64", "truncate": True}) as reply:
        return json.load(reply)


def seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


def interference(node: Node, texts: list[str]) -> dict[str, float]:
    def decode() -> None:
        with post(f"{node.api}/v1/completions", {"prompt": "Once upon", "max_tokens": 300, "temperature": 0}) as reply:
            reply.read()

    def measure() -> tuple[float, float]:
        """The time of a query, and the mean time of a reply."""
        query = median(seconds(lambda: embed(node, ["What is a mesh?"])) for _ in range(5))
        replies: list[float] = []
        while sum(replies) < DECODE_S:
            replies.append(seconds(decode))
        return query, mean(replies)

    def while_indexing() -> tuple[float, float]:
        def index() -> None:
            while not done.is_set():
                embed(node, texts)

        done, indexer = threading.Event(), threading.Thread(target=index)
        before = metrics(node.api)["coel_embedding_inputs_total"]
        indexer.start()
        try:
            until("the indexing", lambda: metrics(node.api)["coel_embedding_inputs_total"] > before)
            return measure()
        finally:
            done.set()
            indexer.join()

    decode()
    alone, beside = [measure()], []
    for _ in range(ROUNDS):
        beside.append(while_indexing())
        alone.append(measure())
    replies = [reply for _, reply in alone]
    kept = [mean(replies[at : at + 2]) / reply for at, (_, reply) in enumerate(beside)]
    return {
        "query_ms": 1e3 * median(query for query, _ in alone),
        "query_ms_indexing": 1e3 * median(query for query, _ in beside),
        "decode_kept": median(kept),
        "decode_kept_min": min(kept),
        "decode_alone_spread": max(replies) / min(replies),
    }


def main(coel: str, model: str, chat_model: str | None = None) -> None:
    cores, texts = sorted(os.sched_getaffinity(0)), passages()
    if len(cores) < 2:
        sys.exit("this benchmark needs two cores")
    with cleanup() as stack:
        one, two = (start(stack, coel, cores[0], "up", "--new") for _ in range(2))
        start(stack, coel, cores[-1], "join", two.run("invite"))
        for node in (one, two):
            node.run("model", "import", model)
        expected = embed(one, texts)
        until("both nodes", lambda: embed(two, texts) and len(two.status()["model_details"][0]["nodes"]) == 2)
        if embed(two, texts) != expected:
            sys.exit("two nodes return other vectors than one")
        times = [(seconds(lambda: embed(one, texts)), seconds(lambda: embed(two, texts))) for _ in range(ROUNDS)]
        figures = {
            "tokens": expected["usage"]["prompt_tokens"],
            "one_node_s": median(pair[0] for pair in times),
            "two_nodes_s": median(pair[1] for pair in times),
            "speedup": median(pair[0] / pair[1] for pair in times),
        }
        if chat_model:
            one.run("model", "import", "--wait", chat_model)
            figures |= interference(one, texts)
        print(json.dumps({name: round(value, 2) for name, value in figures.items()}))


if __name__ == "__main__":
    if len(sys.argv) not in (3, 4):
        sys.exit(__doc__)
    main(*sys.argv[1:])
