"""Token fusion and pruning against rounding alone, on prose, code and a repetitive log.

    python3 testnet/benchmarks/fusion.py divergence COEL MODEL
    unshare --user --map-root-user --net python3 testnet/benchmarks/fusion.py links COEL CHECKPOINT

`divergence` runs `coel eval` with half of the experts remote, and compares bytes at equal KL divergence. `links` times prompts on
two nodes: a host with every expert, and a home with almost none, so that the planner moves little between runs. It limits the rate of the
loopback device, and so needs `ip` and `tc`.
"""

import argparse
import json
import math
import random
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from harness import LOOPBACK, Node, cleanup, metrics, post

GOLDEN = Path(__file__).parents[2] / "model/fixture/golden"
TEXTS = ["prose", "code", "log"]
TIMED = ["--wire int6", "--wire int6 --prune 0.04", "--wire int6 --fuse 1 --prune 0.04"]
EVALUATED = [
    "--wire int6 --fuse 1 --prune off,0.02,0.04",
    "--wire int6 --fuse 0.9",
    "--wire int4 --fuse 1 --prune 0.04,0.08",
]


def texts(options: argparse.Namespace) -> dict[str, str]:
    """Each has about `--tokens` tokens of Granite, which spells numbers digit by digit."""
    rng, ms, log = random.Random(1), 0, ""
    for _ in range(options.tokens):
        ms += rng.randint(1, 900)
        clock = f"09:{ms // 60000 % 60:02}:{ms // 1000 % 60:02}.{ms % 1000:03}"
        path = f"/api/v1/{rng.choice(['users', 'orders', 'items'])}/{rng.randint(1, 999)}"
        status = rng.choice([200, 200, 200, 404])
        log += f"2026-03-14 {clock} INFO http: GET {path} status={status} time={rng.randint(2, 90)}ms\n"
    prose, code = ((GOLDEN / name).read_text() for name in ["encyclopedia.txt", "code.txt"])
    each = {"prose": (prose, 3.4), "code": (code, 2.5), "log": (log, 1.58)}
    return {
        name: text[: int(options.tokens * characters)]
        for name, (text, characters) in each.items()
        if name in options.texts
    }


def rounded_bytes(curve: list[tuple[float, int]], nats: float) -> float:
    """The bytes of rounding alone at this divergence. They are linear in its logarithm between, and beyond, the measured points."""
    segments = list(pairwise(sorted(curve)))
    (low, most), (high, least) = next((pair for pair in segments if nats <= pair[1][0]), segments[-1])
    return most + (least - most) * math.log(nats / low) / math.log(high / low)


def divergence(options: argparse.Namespace, stack: ExitStack) -> None:
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    for name, text in texts(options).items():
        (folder / name).write_text(text)
        records = []
        for setting in options.settings or EVALUATED:
            command = [options.coel, "eval", "--model", options.model, "--device", "cpu", "--json", "--held", "50"]
            command += ["--precision", options.precision, "--text", str(folder / name), "--window", str(options.window)]
            printed = json.loads(
                subprocess.run([*command, *setting.split()], check=True, stdout=subprocess.PIPE).stdout
            )
            records += printed if isinstance(printed, list) else [printed]
        alone = {r["wire"]: (r["rounding_alone_kl_divergence"], r["rounding_alone_bytes_per_token"]) for r in records}
        print(f"{name}: {records[0]['prompt_tokens']} prompt tokens, {records[0]['predicted']} predictions")
        for wire, (nats, size) in alone.items():
            print(f"  {wire:30} KL {nats:.2e} {size:6} bytes/token")
        for record in records:
            nats, size = record["kl_divergence"], record["bytes_per_token"]
            label = f"{record['wire']} fuse {record['fuse']} prune {record['prune']}"
            saved = 1 - size / rounded_bytes(list(alone.values()), nats) if len(alone) > 1 else math.nan
            rows = f"{record['rows_fused']} rows fused, {record['rows_pruned']} pruned"
            print(f"  {label:30} KL {nats:.2e} {size:6} bytes/token, {saved:.0%} fewer at equal KL; {rows}", flush=True)


def call_bytes(node: Node) -> float:
    counts = metrics(node.api)
    return counts["coel_expert_calls_sent_bytes_total"] + counts["coel_expert_calls_received_bytes_total"]


def prefill(node: Node, prompt: str) -> str:
    before, start = call_bytes(node), time.monotonic()
    with post(f"{node.api}/v1/completions", {"prompt": prompt, "max_tokens": 1, "temperature": 0}) as reply:
        usage = json.load(reply)["usage"]
    seconds, tokens, counts = time.monotonic() - start, usage["prompt_tokens"], usage["coel"]
    size = (call_bytes(node) - before) / tokens
    if size == 0:
        sys.exit("the home called no experts: it may be too small for the trunk")
    rows = ", ".join(f"{counts.get(f'rows_{name}', 0)} {name}" for name in ["remote", "fused", "pruned"])
    return f"{tokens} tokens in {seconds:.2f} s, {size:.0f} bytes/token; {rows}"


def links(options: argparse.Namespace, stack: ExitStack) -> None:
    if len(subprocess.run(["ip", "-oneline", "link"], check=True, capture_output=True).stdout.splitlines()) > 1:
        sys.exit("run this in a network namespace of its own: it slows the loopback device down")
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
    flags = [*LOOPBACK, "--device", "cpu", "--precision", options.precision, "--trunk", options.precision]
    flags += ["--kv-tokens", "4096", "--split", "experts", "--shed", "false", "--priority", "normal"]
    # Every setting gets the same prompts, so no cache may outlive a restart.
    flags += ["--cache-disk", "0"]
    host, home = Node(stack, [options.coel], *flags), Node(stack, [options.coel], *flags)
    if options.data:
        shutil.copytree(options.data, host.data)
        host.start("up", "--memory", "8GiB")
    else:
        host.start("up", "--new")
        host.run("model", "import", "--wait", options.model)
    host.until_ready()
    how = ["join", host.run("invite"), "--memory", host.memory_without_experts()]
    for setting in options.settings or TIMED:
        home.start(*how, *setting.split())
        home.until_ready()
        home.until_own_trunk()
        print(setting)
        prefill(home, "Warm up.")
        for rate in options.rates:
            limit = ["tbf", "rate", f"{rate}mbit", "burst", "16kb", "limit", "4mb"]
            subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", *limit], check=True)
            for name, text in texts(options).items():
                # The first line keeps the prompt out of the prefix cache.
                result = prefill(home, f"{rate}\n{text}")
                print(f"  {rate:4} Mbit/s {name:6} {result}", flush=True)
            subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)
        home.stop()
        how = ["up", "--reset", "fuse", "--reset", "prune"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["divergence", "links"])
    parser.add_argument("coel")
    parser.add_argument("model")
    parser.add_argument(
        "--setting", dest="settings", action="append", help="flags of `coel eval` or of the home; repeatable"
    )
    parser.add_argument("--texts", nargs="+", choices=TEXTS, default=TEXTS)
    parser.add_argument("--tokens", type=int, default=512, help="approximate length of each text")
    parser.add_argument("--window", type=int, default=1024, help="tokens of a window of `coel eval`")
    parser.add_argument("--precision", default="q8", help="of the weights")
    parser.add_argument("--rates", type=int, nargs="+", default=[10, 100], metavar="MBIT_S")
    parser.add_argument(
        "--data", help="the data folder of a lone node that has imported the model; the host starts on a copy"
    )
    options = parser.parse_args()
    with cleanup() as stack:
        {"divergence": divergence, "links": links}[options.what](options, stack)


main()
