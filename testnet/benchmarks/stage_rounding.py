"""Compares prefill with rounded and with exact rows between two stages on a slow link. Needs root.

    stage_rounding.py target/release/coel MODEL 2GiB

One node has `--quality` and the other has not, so requests to the two alternate on the same stages. The KL divergence is
that of the five likeliest tokens and the rest, at each position of a passage. Prints one JSON document.
"""

import argparse
import json
import math
import statistics
import time
from pathlib import Path
from typing import Any

from harness import Node, cleanup, post, until
from shaped import Host, two_hosts

TEXT = Path(__file__).parents[2] / "model/fixture/golden/encyclopedia.txt"
PASSAGE_CHARS = 2000


def complete(host: Host, node: Node, prompt: str, **fields: object) -> Any:
    with host.visit(), post(f"{node.api}/v1/completions", {"prompt": prompt, "max_tokens": 1, **fields}) as reply:
        return json.load(reply)


def divergence(exact: dict[str, float], rounded: dict[str, float]) -> float:
    pairs = [(math.exp(exact[token]), math.exp(rounded[token])) for token in exact.keys() & rounded.keys()]
    pairs.append((1 - sum(p for p, _ in pairs), 1 - sum(q for _, q in pairs)))
    return sum(p * math.log(p / q) for p, q in pairs if p > 0 and q > 0)


def has_stages(node: Node) -> bool:
    status = node.status()
    is_calibrated = status["own"]["wire"]["kl_nats"] is not None and not status["progress"]
    return bool(status["readiness"]["ready"] and len(status["deployment"]["route"]) == 2 and is_calibrated)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("coel")
    parser.add_argument("model")
    parser.add_argument("memory")
    parser.add_argument("--quality", default="auto:1e-2")
    parser.add_argument("--megabits", type=float, default=2, help="the link's speed, per second")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    text = TEXT.read_text()
    with cleanup() as stack:
        hosts = two_hosts(stack)
        flags = ["--memory", arguments.memory, "--split", "layers"]
        exact = hosts[0].node(stack, arguments.coel, *flags)
        rounded = hosts[1].node(stack, arguments.coel, *flags[:2], "--quality", arguments.quality)
        exact.start("up", "--new")
        rounded.start("join", exact.run("invite"))
        exact.run("model", "import", "--wait", arguments.model)
        until("two stages", lambda: has_stages(rounded))
        for host in hosts:
            host.limit(arguments.megabits)
        entries = list(zip(hosts, (exact, rounded), strict=True))
        speeds: list[list[float]] = [[], []]
        for number in range(arguments.rounds):
            for side, (host, node) in enumerate(entries):
                start = time.monotonic()
                usage = complete(host, node, f"{side}.{number}\n{text[:PASSAGE_CHARS]}")["usage"]
                speeds[side].append(round(usage["prompt_tokens"] / (time.monotonic() - start), 1))
        scored = [complete(host, node, text[:PASSAGE_CHARS], echo=True, logprobs=5) for host, node in entries]
        tops = [reply["choices"][0]["logprobs"]["top_logprobs"][1:-1] for reply in scored]
        result = {
            "prompt_tokens": usage["prompt_tokens"],
            "quality": usage["coel"].get("quality"),
            "exact_tokens_s": speeds[0],
            "rounded_tokens_s": speeds[1],
            "ratio": round(statistics.median(speeds[1]) / statistics.median(speeds[0]), 2),
            "kl_nats": statistics.mean(divergence(p, q) for p, q in zip(*tops, strict=True)),
        }
        print(json.dumps(result))


if __name__ == "__main__":
    main()
