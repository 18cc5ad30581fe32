"""The tokens per second of twelve equal nodes under 48 clients, minute by minute.

    python3 testnet/benchmarks/demand.py target/release/coel model/fixture [MINUTES]

The nodes are emulated machines on loopback, on default settings, and none holds the model alone. Each has four clients,
which send their next request at once. With the bundled model, a machine prefills three times as fast as it decodes, as a
real core does with Granite.
"""

import itertools
import json
import random
import sys
import threading
import time

import harness

COEL, MODEL, *REST = sys.argv[1:]
MINUTES = int(REST[0]) if REST else 5
NODES, CLIENTS = 12, 48
FLAGS = [*harness.LOOPBACK, "--device", "emulated:50:175", "--memory", "48MiB"]
PROMPT_TOKENS, REPLY_TOKENS = 16, range(32, 97)
TOKENS = range(100, 4000)
stopping = threading.Event()
failures: list[str] = []


def client(node: harness.Node) -> None:
    while not stopping.is_set():
        body: dict[str, object] = {"prompt": random.choices(TOKENS, k=PROMPT_TOKENS), "ignore_eos": True}
        body["max_tokens"] = random.choice(REPLY_TOKENS)
        try:
            with harness.post(f"{node.api}/v1/completions", body) as reply:
                reply.read()
        except OSError as error:
            failures.append(str(error))
            time.sleep(1)


def generated(nodes: list[harness.Node]) -> float:
    return sum(harness.metrics(node.api)["coel_tokens_total"] for node in nodes)


def stages(node: harness.Node) -> int:
    return sum(stage["state"] == "running" for stage in node.status()["deployment"]["stages"])


with harness.cleanup() as stack:
    nodes = [harness.Node(stack, [COEL], *FLAGS, "--name", f"node-{number}") for number in range(NODES)]
    first = nodes[0]
    first.start("up", "--new")
    for node in nodes[1:]:
        node.start("join", first.run("invite"))
    first.run("model", "import", MODEL)
    for node in nodes:
        node.until_ready(replicas=2)
    stack.callback(stopping.set)
    for node in itertools.islice(itertools.cycle(nodes), CLIENTS):
        threading.Thread(target=client, args=[node], daemon=True).start()
    for minute in range(1, MINUTES + 1):
        start, before = time.monotonic(), generated(nodes)
        time.sleep(60)
        tokens_s = round((generated(nodes) - before) / (time.monotonic() - start), 1)
        line = {"minute": minute, "tokens_s": tokens_s, "stages": stages(first), "failures": len(failures)}
        print(json.dumps(line), flush=True)
    print(*(line for line in first.run("history").splitlines() if "records moves" in line), sep="\n")
