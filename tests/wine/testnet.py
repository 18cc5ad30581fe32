"""Runs the testnet's main job under Wine, and applies its memory limits without what Wine itself makes resident.

Wine copies the whole program into memory and fills part of every thread's stack. Windows pages both in on demand.
"""

import contextlib
import re
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from mesh import WINE

MAIN_JOB = Path(__file__).resolve().parents[2] / "testnet/src/main_job"
STACK_FILL_MIB = 0xF0000 / 2**20
OVERRUN = re.compile(r"(\S+) (grew by|peaked at) ([\d.]+) MiB .*with a budget of ([\d.]+) MiB")


def slack_mib(file: str) -> int:
    [slack] = re.findall(r"_SLACK_BYTES: u64 = (\d+) << 20", (MAIN_JOB / file).read_text())
    return int(slack)


def image_mib(exe: str) -> float:
    """SizeOfImage in the PE header."""
    with open(exe, "rb") as file:
        header = file.read(1024)
    [start] = struct.unpack_from("<I", header, 0x3C)
    return float(struct.unpack_from("<I", header, start + 80)[0] / 2**20)


def count_threads(most: dict[str, int]) -> None:
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if node := re.search(rb"coel-testnet\.exe.__node.*(node-\d+)", (process / "cmdline").read_bytes()):
                name = node[1].decode()
                most[name] = max(most.get(name, 0), len(list((process / "task").iterdir())))


def main() -> None:
    [exe] = sys.argv[1:]
    threads: dict[str, int] = {}
    with tempfile.TemporaryFile("w+") as log:
        job = subprocess.Popen([WINE, exe, "--once"], stdout=log, stderr=log)
        while job.poll() is None:
            count_threads(threads)
            time.sleep(0.1)
        log.seek(0)
        output, _, failures = log.read().partition("coel-testnet: the run failed its checks: ")
    print(output)
    assert failures or job.returncode == 0, "the main job failed"
    for failure in filter(None, failures.strip().split("; ")):
        overrun = OVERRUN.fullmatch(failure)
        assert overrun, failure
        name, kind, used, budget = overrun.groups()
        image, slack = (0, slack_mib("checks.rs")) if kind == "grew by" else (image_mib(exe), slack_mib("usage.rs"))
        own = float(used) - image - threads[name] * STACK_FILL_MIB
        print(f"{failure}; without Wine's share, {own:.1f} MiB")
        assert own <= float(budget) + slack, failure


if __name__ == "__main__":
    main()
