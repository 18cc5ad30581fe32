#!/usr/bin/env python3
"""Where a card's time goes: records the kernels and copies of a CUDA program, and summarizes its steps.

    tracer.py run.txt -- coel bench --model MODEL --device cuda:0    # records, then summarizes
    tracer.py run.txt                                                # only summarizes

Recording needs g++, and CUPTI from a CUDA toolkit or from the nvidia-cuda-cupti wheel.

A step ends with its downloads. A kernel's time runs from its start or the previous kernel's end, whichever is later, to
its own end, so a kernel that starts early and waits is not charged for the wait.
"""

import argparse
import hashlib
import itertools
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median
from typing import NamedTuple

SOURCE = Path(__file__).resolve().parent / "cupti/trace.cpp"
# The share of launches whose grids must agree in like steps. Attention's grids grow with the context.
LIKE_GRIDS = 0.7
# Decoding repeats a step at least this often in a row.
DECODE_RUN = 8
GROUPS, KERNELS = 6, 30


class TraceError(Exception):
    pass


def toolkits() -> list[Path]:
    """Folders that may hold parts of CUDA: toolkits first, then wheels."""
    roots = [Path(os.environ[name]) for name in ("CUDA_PATH", "CUDA_HOME") if os.environ.get(name)]
    if nvcc := shutil.which("nvcc"):
        roots.append(Path(nvcc).resolve().parents[1])
    roots += [Path("/usr/local/cuda"), Path("/opt/cuda"), *sorted(Path("/usr/local").glob("cuda-*"), reverse=True)]
    roots += [root / "extras/CUPTI" for root in roots]
    roots += [wheel for packages in sys.path for wheel in sorted(Path(packages).glob("nvidia/cu*"))]
    return list(dict.fromkeys(root.resolve() for root in [*roots, Path("/usr")] if root.is_dir()))


def build_commands() -> Iterator[list[str]]:
    """A compiler command, without its output, for each installation of CUPTI."""
    roots = toolkits()
    # CUPTI's headers include those of the driver and the runtime, which may be in other wheels.
    others = [f"-I{root}/include" for root in roots if root != Path("/usr")]
    for root in roots:
        header, libraries = root / "include/cupti_activity.h", sorted(root.glob("lib*/libcupti.so*"))
        libraries += sorted(root.glob("lib/*-linux-gnu/libcupti.so*"))
        if not header.exists() or not libraries:
            continue
        # The header declares only the newest version of each record.
        records = re.findall(r"\}\s*(CUpti_Activity(Kernel|Memcpy|Memset)\d+);", header.read_text(errors="replace"))
        names = {f"-D{kind.upper()}_RECORD": name for name, kind in records}
        flags = ["-std=c++17", "-O1", "-shared", "-fPIC", "-pthread", f"-I{header.parent}", *others]
        flags += [f"{macro}={name}" for macro, name in names.items()]
        yield ["g++", *flags, str(SOURCE), str(libraries[0]), f"-Wl,-rpath,{libraries[0].parent},--disable-new-dtags"]


def build() -> Path:
    """The tracing library, which is cached."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "coel/tracer"
    cache.mkdir(parents=True, exist_ok=True)
    errors = []
    for command in build_commands():
        library = cache / f"{hashlib.sha256(SOURCE.read_bytes() + repr(command).encode()).hexdigest()[:16]}.so"
        if library.exists():
            return library
        with tempfile.TemporaryDirectory(dir=cache) as folder:
            draft = Path(folder, "trace.so")
            done = subprocess.run([*command, "-o", str(draft)], check=False, capture_output=True, text=True)
            if done.returncode == 0:
                return draft.replace(library)
        errors.append(f"{' '.join(command)}\n{done.stderr}")
    if errors:
        raise TraceError("the tracer does not compile:\n" + "\n".join(errors))
    raise TraceError("CUPTI is not installed; set CUDA_PATH, or run `pip install nvidia-cuda-cupti`")


def recording(library: Path, trace: Path) -> dict[str, str]:
    """Deletes `trace`, and returns the variables with which a program writes it anew."""
    trace.unlink(missing_ok=True)
    return {
        "CUDA_TRACE_FILE": str(trace.resolve()),
        "CUDA_INJECTION64_PATH": str(library),
        "LD_PRELOAD": f"{library} {os.environ.get('LD_PRELOAD', '')}".strip(),
    }


class Event(NamedTuple):
    start: int
    end: int
    kind: str
    # A kernel's grid, or a copy's bytes.
    size: str
    threads: int
    name: str


def read_events(trace: Path) -> list[Event]:
    events = []
    with trace.open(errors="replace") as lines:
        for line in lines:
            # A killed program may leave half a line, and unfinished work has no times.
            if found := re.fullmatch(r"(\d+) (\d+) (\w+) (\d+(?:x\d+)*) (\d+) (.+)\n", line):
                event = Event(int(found[1]), int(found[2]), found[3], found[4], int(found[5]), found[6])
                if 0 < event.start <= event.end:
                    events.append(event)
    return sorted(events)


def own_times(events: list[Event]) -> Iterator[int]:
    """Each event's time after all earlier ones have ended."""
    reached = 0
    for event in events:
        yield max(0, event.end - max(event.start, reached))
        reached = max(reached, event.end)


class Step:
    def __init__(self, events: list[Event], previous_end: int) -> None:
        self.kernels = [event for event in events if event.kind == "kernel"]
        self.copies = [event for event in events if event.kind != "kernel"]
        self.launches = Counter((kernel.name, kernel.size) for kernel in self.kernels)
        self.downloaded = sum(int(copy.size) for copy in self.copies if copy.kind == "download")
        self.end = max(event.end for event in events)
        self.busy = sum(own_times(events))
        self.idle_before = max(0, events[0].start - previous_end)
        self.idle_within = self.end - events[0].start - self.busy
        self.wall = self.idle_before + self.busy + self.idle_within

    def blocks(self) -> int:
        return sum(count * math.prod(map(int, grid.split("x"))) for (_, grid), count in self.launches.items())


def cut_steps(events: list[Event], last_kernel: str | None) -> list[Step]:
    """Cuts after downloads, or after each kernel whose name starts with `last_kernel` and its downloads."""
    steps, first, is_ending = [], 0, False
    previous_end = events[0].start if events else 0
    for index, event in enumerate(events):
        is_ending |= event.name.startswith(last_kernel) if last_kernel else event.kind == "download"
        is_last = index + 1 == len(events)
        if is_last or (is_ending and events[index + 1].kind != "download"):
            steps.append(Step(events[first : index + 1], previous_end))
            first, is_ending, previous_end = index + 1, False, steps[-1].end
    return [step for step in steps if step.kernels]


@dataclass(eq=False)
class Group:
    steps: list[Step] = field(default_factory=list)
    longest_run: int = 0

    def accepts(self, step: Step) -> bool:
        return (self.steps[0].launches & step.launches).total() >= LIKE_GRIDS * len(step.kernels)

    def busy(self) -> int:
        return sum(step.busy for step in self.steps)


def group_steps(steps: list[Step]) -> list[Group]:
    """Groups of steps with the same kernels and downloads and mostly the same grids, the busiest first."""
    by_kernels: dict[tuple[int, int, frozenset[str]], list[Group]] = defaultdict(list)
    order = []
    for step in steps:
        candidates = by_kernels[len(step.kernels), step.downloaded, frozenset(name for name, _ in step.launches)]
        group = next((group for group in candidates if group.accepts(step)), None)
        if group is None:
            candidates.append(group := Group())
        group.steps.append(step)
        order.append(group)
    for group, run in itertools.groupby(order):
        group.longest_run = max(group.longest_run, len(list(run)))
    return sorted(dict.fromkeys(order), key=Group.busy, reverse=True)


def label(group: Group, groups: list[Group]) -> str:
    """A guess that suits `coel bench`, in which each sequence downloads one row of logits."""
    runs = [other.steps[0] for other in groups if other.longest_run >= DECODE_RUN and other.steps[0].downloaded]
    if not runs:
        return "steps"
    # Self-tests repeat steps too, but short ones.
    whole = [step for step in runs if 2 * len(step.kernels) >= max(len(other.kernels) for other in runs)]
    decode, step = min(whole, key=lambda step: (step.downloaded, step.blocks())), group.steps[0]
    sequences, rest = divmod(step.downloaded, decode.downloaded)
    if rest or not sequences or 2 * len(step.kernels) < len(decode.kernels):
        return "other"
    if sequences > 1:
        return f"batch of {sequences}"
    return "decode" if 2 * (step.launches & decode.launches).total() > len(step.kernels) else "prefill"


def describe(group: Group, name: str, kernels_max: int) -> Iterator[str]:
    steps = group.steps
    wall, busy = median(step.wall for step in steps), median(step.busy for step in steps)
    before, within = median(step.idle_before for step in steps), median(step.idle_within for step in steps)
    idle = median(step.wall - step.busy for step in steps)
    yield f"{name}: {len(steps)} steps of {len(steps[0].kernels)} kernels and {len(steps[0].copies)} copies"
    yield (
        f"  median step: wall {wall / 1e6:.3f} ms, busy {busy / 1e6:.3f} ms, idle {idle / 1e6:.3f} ms "
        f"({before / 1e6:.3f} before its first work, {within / 1e6:.3f} in gaps)"
    )
    times: dict[tuple[str, str, int], list[int]] = defaultdict(list)
    for step in steps:
        for kernel, time in zip(step.kernels, own_times(step.kernels), strict=True):
            times[kernel.name, kernel.size, kernel.threads].append(time)
        for copy in step.copies:
            times[f"({copy.kind})", "", 0].append(copy.end - copy.start)
    rows = sorted(times.items(), key=lambda row: sum(row[1]), reverse=True)
    total = max(1, sum(map(sum, times.values())))
    yield f"  {'us/step':>10} {'share':>6} {'n/step':>7} {'median us':>10} {'grid':>14} {'threads':>7}  kernel"
    for (kernel_name, grid, threads), all_ns in rows[:kernels_max]:
        yield (
            f"  {sum(all_ns) / len(steps) / 1e3:10.1f} {sum(all_ns) / total:6.1%} {len(all_ns) / len(steps):7.4g} "
            f"{median(all_ns) / 1e3:10.2f} {grid:>14} {threads or '':>7}  {kernel_name}"
        )
    if others := rows[kernels_max:]:
        rest = sum(sum(all_ns) for _, all_ns in others)
        yield f"  {rest / len(steps) / 1e3:10.1f} {rest / total:6.1%} in {len(others)} more"


def summarize(trace: Path, groups_max: int = GROUPS, kernels_max: int = KERNELS, last_kernel: str | None = None) -> str:
    if not trace.exists():
        raise TraceError(f"{trace} does not exist; a traced program writes it once it uses NVIDIA's driver")
    steps = cut_steps(read_events(trace), last_kernel)
    if not steps:
        raise TraceError(f"{trace} has no kernels")
    groups = group_steps(steps)
    named = [(group, label(group, groups)) for group in groups]
    # The busiest group of each kind comes first, and those of loading and self-checks last.
    busiest = {name.split()[0]: group for group, name in reversed(named)}.values()
    named.sort(key=lambda pair: (pair[1] == "other", pair[0] not in busiest))
    parts = [f"{sum(len(step.kernels) for step in steps)} kernels in {len(steps)} steps, of {len(groups)} groups"]
    parts += ["\n".join(describe(group, name, kernels_max)) for group, name in named[:groups_max]]
    return "\n\n".join(parts)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trace", type=Path)
    parser.add_argument("--groups", type=int, default=GROUPS, help="groups of like steps to show")
    parser.add_argument("--kernels", type=int, default=KERNELS, help="kernels to show for each")
    parser.add_argument("--last-kernel", metavar="PREFIX", help="end steps at this kernel instead of at downloads")
    split = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    arguments, command = parser.parse_args(sys.argv[1:split]), sys.argv[split + 1 :]
    status = 0
    try:
        if command:
            environment = os.environ | recording(build(), arguments.trace)
            status = subprocess.run(command, check=False, env=environment).returncode
        print(summarize(arguments.trace, arguments.groups, arguments.kernels, arguments.last_kernel))
    except (TraceError, OSError) as error:
        sys.exit(f"tracer.py: {error}")
    return int(status != 0)


if __name__ == "__main__":
    sys.exit(main())
