#!/usr/bin/env python3
"""Runs random histories of pulls, removals and failures on real nodes, and checks them against a map of names.

See "Histories on real nodes" in docs/design/simulation.md.
"""

import argparse
import os
import signal
import sys
import tempfile
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

import history
from faults import CANCELLED
from hub import Hub
from machines import Site
from probes import References


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def parse() -> argparse.Namespace:
    actions = [action.__name__ for action in history.WEIGHTS]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--coel", type=lambda text: Path(text).resolve(), required=True, help="the program to test")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first history; the others count up from it")
    parser.add_argument("--steps", type=positive, default=40, help="steps in all (default: 40)")
    parser.add_argument("--length", type=positive, default=40, help="steps in one history (default: 40)")
    parser.add_argument("--machines", type=int, choices=[1, 2, 3], default=3, help="most machines in one history")
    parser.add_argument("--jobs", type=positive, default=1, help="histories that run at once")
    parser.add_argument("--keep-going", action="store_true", help="run the other histories after a failure")
    parser.add_argument("--skip", nargs="+", default=[], choices=actions, metavar="ACTION", help="any of %(choices)s")
    parser.add_argument("--timeout", type=positive, default=150, help="seconds until a wait fails (default: 150)")
    options = parser.parse_args()
    if not options.coel.is_file() or not os.access(options.coel, os.X_OK):
        parser.error(f"{options.coel} is not a program")
    return options


def run_all(options: argparse.Namespace, references: References) -> list[history.Outcome]:
    lengths = [min(options.length, left) for left in range(options.steps, 0, -options.length)]
    outcomes = []
    pool = ThreadPoolExecutor(options.jobs)
    try:
        futures = {
            pool.submit(history.run, options, references, seed, steps): steps
            for seed, steps in enumerate(lengths, options.seed)
        }
        for future in as_completed(futures):
            outcomes.append(future.result())
            show(options, outcomes[-1], futures[future])
            if outcomes[-1].fault and not options.keep_going:
                break
    finally:
        CANCELLED.set()
        pool.shutdown(cancel_futures=True)
        references.machine.stop(signal.SIGKILL)
    return outcomes


def show(options: argparse.Namespace, outcome: history.Outcome, steps: int) -> None:
    if not outcome.fault:
        print(f"seed {outcome.seed}: {steps} steps passed", flush=True)
        return
    again = f"{sys.argv[0]} --coel {options.coel} --seed {outcome.seed} --steps {steps} --length {steps}"
    again += f" --machines {options.machines}"
    if options.skip:
        again += f" --skip {' '.join(options.skip)}"
    print(f"\n{outcome.report}\nseed {outcome.seed} FAILED in step {len(outcome.passed) + 1}: {outcome.fault}")
    print(f"Repeat it with: {again}\n", flush=True)


def summarize(outcomes: list[history.Outcome]) -> None:
    actions = Counter(action for outcome in outcomes for action in outcome.passed)
    print(f"{actions.total()} steps passed, in {sum(os.times()[:4]):.0f} CPU-seconds")
    print(", ".join(f"{action} {count}" for action, count in actions.most_common()))
    kinds = defaultdict(list)
    for outcome in sorted(outcomes, key=lambda it: it.seed):
        if outcome.fault:
            kinds[outcome.fault.kind].append(f"seed {outcome.seed} step {len(outcome.passed) + 1}")
    for kind, places in kinds.items():
        print(f"{len(places)} x {kind}: {', '.join(places)}")


def main() -> int:
    options = parse()
    # SIGTERM stops the nodes, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="coel-reference-") as folder:
        outcomes = run_all(options, References(Site(options.coel, Path(folder), Hub().url, options.timeout)))
    summarize(outcomes)
    return int(any(outcome.fault for outcome in outcomes))


if __name__ == "__main__":
    sys.exit(main())
