"""Compares the decode speed that `coel plan` predicts before any request with the measured one.

    predictions.py target/release/coel MODEL 8GiB 2200MiB

For each memory budget, one new node imports MODEL at its own precision, and pages from the real disk if it has to. The
measured speed is the median of three sampled replies without speculation. Prints one JSON line for each budget.
"""

import argparse
import json
import statistics
import time

from harness import LOOPBACK, Node, cleanup, events, metrics, until

TOPICS = ["the history of the printing press", "how a compiler optimizes loops", "a walk along a winter coast"]
# With a byte-level tokenizer, this is about the length of the planner's typical prompt.
PROMPT_CHARS = 500


def decode_tokens_s(node: Node, topic: str, tokens: int) -> float:
    request = f"Write a long essay on {topic}. "
    prompt = (request * PROMPT_CHARS)[:PROMPT_CHARS] + "\n\n"
    body = {"prompt": prompt, "max_tokens": tokens + 1, "temperature": 1, "seed": 1, "ignore_eos": True, "stream": True}
    arrivals = [time.monotonic() for _ in events(f"{node.api}/v1/completions", body)]
    return tokens / (arrivals[-1] - arrivals[0])


def measure(coel: str, model: str, memory: str, tokens: int) -> dict[str, object]:
    with cleanup() as stack:
        exact = ["--precision", "exact", "--trunk", "exact"]
        node = Node(stack, [coel], *LOOPBACK, *exact, "--memory", memory, "--device", "cpu", "--speculate", "off")
        node.start("up", "--new")
        node.run("model", "import", model)
        until("the model", lambda: node.status()["readiness"]["ready"])
        planned = json.loads(node.run("plan", "--json"))["homes"][0]["planned"]["tokens_s"]
        speeds = [decode_tokens_s(node, topic, tokens) for topic in TOPICS]
        measured = statistics.median(speeds)
        counted = metrics(node.api)
        hits = counted.get("coel_tier_hits_total", 0)
        misses = counted.get("coel_tier_misses_total", 0)
        return {
            "memory": memory,
            "paged_experts": node.status()["own"]["paged"],
            "miss_share": round(misses / max(hits + misses, 1), 2),
            "planned_tokens_s": round(planned, 1),
            "measured_tokens_s": [round(speed, 1) for speed in speeds],
            "error_percent": round(100 * (planned / measured - 1)),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("coel")
    parser.add_argument("model")
    parser.add_argument("memory", nargs="+")
    parser.add_argument("--tokens", type=int, default=48, help="the tokens of each reply")
    arguments = parser.parse_args()
    for memory in arguments.memory:
        print(json.dumps(measure(arguments.coel, arguments.model, memory, arguments.tokens)), flush=True)


if __name__ == "__main__":
    main()
