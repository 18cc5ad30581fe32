#!/usr/bin/env python3
"""Checks coel on a real NVIDIA card, offline: card.py target/release/coel target/release/coel-testnet

    self-check  `coel bench --report`, which must pass on tensor cores and without simpler kernels
    eval        the bundled model against its reference, on both executors
    nodes       the testnet's main job on three nodes that share the card, on both executors
    families    the checkpoints in model/tests against their references, if there is a checkout
    trace       `coel bench` under tracer.py

The trace runs last and alone. The others run side by side, so the speeds in their logs mean little.
"""

import argparse
import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import tracer

CHECKS = ("self-check", "eval", "nodes", "families", "trace")
EXECUTORS = ("tuned", "burn")
MODELS = Path(__file__).resolve().parent.parent.parent / "model/tests"
# Between them, these have most kinds of layers, so they start first.
FIRST_FAMILIES = ("qwen3_5-moe", "gpt-oss", "qwen2-moe-windows", "gemma4", "deepseek-v3", "deepseek-v4", "nemotron-h")
LOGIT_ERROR_MAX = 1e-4
NODES = 3
ANSWER = "The capital of France is Paris."
BENCH = "--prompt 512 --gen 32 --concurrent 32 --rounds 3"
# What coel logs when it goes on without the card, or without some of its features.
FALLBACK = re.compile(r"^.*( runs .* without .*, because|computing on the CPU|blocking copies).*$", re.MULTILINE)
# The time that a program gets to end its children.
GRACE_S = 3


class Failure(Exception):
    pass


def require(condition: object, otherwise: str) -> None:
    if not condition:
        raise Failure(otherwise)


@dataclass
class Run:
    status: int
    stdout: str
    stderr: str

    def require_success(self) -> None:
        lines = self.stderr.strip().splitlines() or ["no message"]
        reason = next((line for line in lines if line.lower().startswith("error")), lines[-1])
        require(self.status == 0, f"exit status {self.status}: {reason}")

    def json(self) -> Any:
        """The report, which coel also prints when a check in it fails."""
        try:
            return json.loads(self.stdout)
        except ValueError:
            self.require_success()
            raise Failure("the output is not JSON") from None


@dataclass
class Result:
    name: str
    # "ok", "FAILED" or "skipped".
    outcome: str
    seconds: float
    detail: str

    def __str__(self) -> str:
        return f"{self.name:34} {self.outcome:7} {self.seconds:5.1f} s  {self.detail.partition(chr(10))[0][:200]}"


def require_no_fallback(log: str) -> None:
    if found := FALLBACK.search(log):
        raise Failure(found[0])


def stop(process: "subprocess.Popen[bytes]") -> None:
    """Ends `process`, and whatever is left of its process group."""
    for how in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(process.pid, how)
            process.wait(GRACE_S)


class Card:
    """The checks. Each takes the name of its logs, and returns a line for the table or raises `Failure`."""

    def __init__(self, arguments: argparse.Namespace, out: Path) -> None:
        self.arguments, self.out = arguments, out
        self.device: str = arguments.device
        self.is_cuda = self.device.startswith("cuda")
        self.started = time.monotonic()
        self.interrupted = threading.Event()

    def run(self, name: str, command: list[str | Path], variables: dict[str, str] | None = None) -> Run:
        stdout, stderr = self.out / f"{name}.out", self.out / f"{name}.log"
        with (self.out / "commands.txt").open("a") as commands:
            print(f"{name}: {shlex.join(map(str, command))}", file=commands)
        environment = {"RUST_BACKTRACE": "1", "NO_COLOR": "1"} | dict(os.environ) | (variables or {})
        with stdout.open("w") as out, stderr.open("w") as log:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=out, stderr=log, env=environment, start_new_session=True
            )
        deadline = time.monotonic() + self.arguments.timeout
        try:
            while process.poll() is None:
                require(time.monotonic() < deadline, f"timed out after {self.arguments.timeout:g} s")
                require(not self.interrupted.wait(0.05), "interrupted")
        finally:
            stop(process)
        return Run(process.returncode, stdout.read_text(errors="replace"), stderr.read_text(errors="replace"))

    def coel(self, name: str, *arguments: str | Path, variables: dict[str, str] | None = None) -> Run:
        return self.run(name, [self.arguments.coel, *arguments, "--device", self.device, "--json"], variables)

    def attempt(self, name: str, check: Callable[[str], str], start_within: float = float("inf")) -> Result:
        started = time.monotonic()
        if self.interrupted.is_set() or started - self.started > start_within:
            return Result(name, "skipped", 0, "not started in time")
        try:
            outcome, detail = "ok", check(name)
        except (Failure, tracer.TraceError, OSError) as error:
            outcome, detail = "FAILED", str(error)
        except (LookupError, TypeError, ValueError) as error:
            outcome, detail = "FAILED", f"unexpected output: {error!r}"
        result = Result(name, outcome, time.monotonic() - started, detail)
        with (self.out / "progress.txt").open("a") as progress:
            print(f"{name}: {outcome} after {result.seconds:.1f} s: {detail}", file=progress)
        return result

    def bundled_model(self, name: str) -> Path:
        run = self.run(f"{name}.model", [self.arguments.coel_testnet, "model"])
        run.require_success()
        for suffix in ("out", "log"):
            (self.out / f"{name}.model.{suffix}").unlink()
        return Path(run.stdout.strip())

    def self_check(self, name: str) -> str:
        run = self.coel(name, "bench", "--report")
        report = run.json()
        require(not report["error"], str(report["error"]))
        require(report["device"] == self.device, f"it ran on {report['device']}")
        faults = [f"{fault['model']}: {fault['reason']}" for fault in report["faults"]]
        require(not faults, f"{len(faults)} faults: " + "\n".join(faults))
        cases = report["self_check"]
        # JSON has null for an error that is not a number.
        wrong = [case for case in cases if case["error"] is None or case["error"] > case["tolerance"]]
        require(not wrong, f"{len(wrong)} comparisons failed: {wrong[:1]}")
        run.require_success()
        require_no_fallback(run.stderr)
        kernel_class = report["speed"]["kernel_class"]
        if self.is_cuda:
            require(cases, "nothing was compared")
            # A card that is not offered tensor cores has no fault. Only they give attention this class.
            require(kernel_class.startswith("cuda-sm"), f"the kernel class {kernel_class} has no tensor cores")
        closest = max((case["error"] / case["tolerance"] for case in cases if case["tolerance"]), default=0)
        return f"{len(cases)} comparisons, the closest at {closest:.0%} of its tolerance; class {kernel_class}"

    def compare(self, name: str, executor: str, model: Path, reference: Path) -> str:
        run = self.coel(name, "eval", "--model", model, "--reference", reference, "--executor", executor, "--threads=1")
        report = run.json()
        error = report["max_rel_logit_error"]
        error = float("inf") if error is None else error
        detail = f"logit error {error:.1e}"
        for kind in ("greedy", "routes"):
            detail += f", {kind} {report[f'{kind}_equal']}/{report[f'{kind}_total']}"
        require(report["passed"] and error <= LOGIT_ERROR_MAX, detail)
        run.require_success()
        require_no_fallback(run.stderr)
        return detail

    def eval(self, executor: str, name: str) -> str:
        model = self.bundled_model(name)
        return self.compare(name, executor, model, model / "golden/reference.safetensors")

    def family(self, executor: str, model: Path, name: str) -> str:
        return self.compare(name, executor, model, model / "reference.safetensors")

    def nodes(self, executor: str, name: str) -> str:
        flags = ["--once", "--json", "--keep", "--nodes", str(NODES), "--device", self.device, "--executor", executor]
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            try:
                run = self.run(name, [self.arguments.coel_testnet, *flags], {"TMPDIR": folder})
            finally:
                logs = [
                    shutil.copy(log, self.out / ".".join([name, *log.relative_to(folder).parts[1:]]))
                    for log in Path(folder).glob("*/*/log")
                ]
        run.require_success()
        report = run.json()
        require(report["answer"] == ANSWER, f"the answer is {report['answer']!r}")
        require(report["reference"]["tokens"] == report["completion_tokens"], "the reference has other tokens")
        classes = [node["kernel_class"] for node in report["nodes"]]
        require(len(classes) == NODES, f"{len(classes)} nodes took part")
        for kernel_class in classes:
            is_asked = ("cuda" in kernel_class, "burn" in kernel_class) == (self.is_cuda, executor == "burn")
            require(is_asked, f"a node ran {kernel_class}")
        for log in logs:
            require_no_fallback(Path(log).read_text(errors="replace"))
        return f"{ANSWER!r} from {', '.join(classes)}"

    def trace(self, name: str) -> str:
        model: list[str | Path] = [self.arguments.model or self.bundled_model(name)]
        if not self.arguments.model and "--precision" not in self.arguments.bench:
            model += ["--precision", "q4"]
        trace = self.out / "trace.txt"
        variables = tracer.recording(tracer.build(), trace)
        run = self.coel(name, "bench", "--model", *model, *shlex.split(self.arguments.bench), variables=variables)
        run.require_success()
        report = run.json()
        rates = [phase for phase in ("decode", "prefill", "concurrent") if f"{phase}_tok_s" in report]
        detail = ", ".join(f"{phase} {report[f'{phase}_tok_s']:.0f}" for phase in rates) + " tokens/s under the tracer"
        complaints = re.findall(r"^tracer: .*", run.stderr, re.MULTILINE)
        require(not complaints, "\n".join(complaints))
        (self.out / "steps.txt").write_text(tracer.summarize(trace, groups_max=12, kernels_max=60) + "\n")
        print(tracer.summarize(trace, groups_max=5, kernels_max=15), end="\n\n")
        require_no_fallback(run.stderr)
        return detail


def families() -> list[Path]:
    # The tuned kernels round the inputs of most other quantized matrices, so their results differ from the references.
    folders = [*MODELS.glob("families/*"), MODELS / "quantized/deepseek-v3-fp8"]
    needed = ("config.json", "model.safetensors", "reference.safetensors")
    present = [folder for folder in folders if all((folder / file).exists() for file in needed)]
    return sorted(present, key=lambda folder: (folder.name not in FIRST_FAMILIES, folder.name))


def run_checks(card: Card) -> list[Result]:
    only, jobs = card.arguments.only, card.arguments.jobs
    checks: list[Callable[[], Result]] = []
    if "self-check" in only:
        checks.append(partial(card.attempt, "self-check", card.self_check))
    for kind, check in (("nodes", card.nodes), ("eval", card.eval)):
        if kind in only:
            checks += [partial(card.attempt, f"{kind}-{executor}", partial(check, executor)) for executor in EXECUTORS]
    if "families" in only:
        for executor in EXECUTORS:
            for model in families():
                name, family = f"family-{executor}-{model.name}", partial(card.family, executor, model)
                checks.append(partial(card.attempt, name, family, card.arguments.families_for))
    with ThreadPoolExecutor(jobs) as pool:
        if "trace" in only:
            # This only fills the cache. The trace reports a failure.
            pool.submit(tracer.build)
        results = list(pool.map(lambda check: check(), checks))
    if "trace" in only:
        results.append(card.attempt("trace", card.trace))
    return results


def table(results: list[Result], has_families: bool) -> list[Result]:
    """Folds the families that did not fail into a row for each executor."""
    rows = [result for result in results if not result.name.startswith("family-") or result.outcome == "FAILED"]
    for executor in EXECUTORS if has_families else ():
        own = [result for result in results if result.name.startswith(f"family-{executor}-")]
        passed, failed, late = (sum(result.outcome == kind for result in own) for kind in ("ok", "FAILED", "skipped"))
        outcome = "FAILED" if failed else "ok" if passed else "skipped"
        detail = f"{passed} passed, {failed} failed, {late} not started in time" if own else f"none are in {MODELS}"
        rows.append(Result(f"families-{executor}", outcome, sum(result.seconds for result in own), detail))
    return rows


def program(text: str) -> Path:
    if not (found := shutil.which(text) or shutil.which(os.path.abspath(text))):
        raise argparse.ArgumentTypeError(f"{text} is not an executable")
    return Path(found).absolute()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("coel", type=program)
    add("coel_testnet", type=program)
    add("--model", type=Path, help="the model to trace (default: the bundled one, at q4)")
    add("--bench", default=BENCH, metavar="FLAGS", help="flags of the traced `coel bench` (default: %(default)s)")
    add("--only", nargs="+", choices=CHECKS, default=CHECKS, metavar="CHECK")
    add("--out", type=Path, metavar="DIR", help="the folder for logs (default: a new temporary one)")
    add("--device", default="cuda:0", help="(default: %(default)s)")
    add("--jobs", type=int, default=max(1, len(os.sched_getaffinity(0)) * 3 // 4), help="checks that run at once")
    add("--timeout", type=float, default=180, metavar="SECONDS", help="for each check (default: %(default)s)")
    add("--families-for", type=float, default=45, metavar="SECONDS", help="start none later (default: %(default)s)")
    arguments = parser.parse_args()
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if arguments.model and not arguments.model.exists():
        parser.error(f"{arguments.model} does not exist")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    out = (arguments.out or Path(tempfile.mkdtemp(prefix="coel-card-"))).resolve()
    out.mkdir(parents=True, exist_ok=True)
    for name in ("commands.txt", "progress.txt", "steps.txt"):
        (out / name).unlink(missing_ok=True)
    card = Card(arguments, out)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: card.interrupted.set())
    print(f"checking {card.device}; the logs go to {out}", flush=True)
    rows = table(run_checks(card), "families" in arguments.only)
    has_failed = card.interrupted.is_set() or any(row.outcome == "FAILED" for row in rows)
    total = Result("all", "FAILED" if has_failed else "ok", time.monotonic() - card.started, "")
    text = "\n".join(str(row).rstrip() for row in [*rows, total])
    (out / "table.txt").write_text(text + "\n")
    print(text)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
