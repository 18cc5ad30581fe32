"""The testnet's main job on one mock card, which its nodes share.

Usage: demo.py COEL_TESTNET [unittest arguments]
"""

import math
import re
import subprocess
import sys
import tempfile
import unittest
from typing import Any

from devices import HERE, Run, events, on_mock

NODES = 3
# Free memory that holds one node easily, but leaves each of three only a few MiB.
SMALL_MIB = 1500


def demo(executor: str, free_mib: int) -> Run:
    command = [str(HERE / "with-mock"), TESTNET, "--once", "--json", "--device", "cuda:0", "--executor", executor]
    with tempfile.TemporaryDirectory() as home:
        environment = on_mock(home, {"MOCK_CUDA_FREE_MIB": str(free_mib)})
        done = subprocess.run(command, check=False, env=environment, capture_output=True, text=True, timeout=1200)
        return Run(done.returncode, done.stdout, done.stderr, events(home))


class SharedCard(unittest.TestCase):
    def check(self, executor: str, kernel_class: str, free_mib: int) -> Any:
        run = demo(executor, free_mib)
        report = run.json()
        self.assertEqual(report["answer"], "The capital of France is Paris.")
        self.assertEqual(report["reference"]["tokens"], report["completion_tokens"])
        self.assertEqual([node["kernel_class"] for node in report["nodes"]], [kernel_class] * NODES)
        # Each process has a mock of its own, so only the log shows whether they would fit one card.
        peak = max(int(event.split()[1]) for event in run.logged("peak"))
        self.assertLessEqual(peak, report["gpu_share_bytes"])
        self.assertLessEqual(NODES * report["gpu_share_bytes"], free_mib << 20)
        return report

    def test_tuned(self) -> None:
        self.check("tuned", "cuda", 8192)

    def test_burn(self) -> None:
        self.check("burn", "burn-cuda", 8192)

    def test_the_trunks_must_fit_and_experts_are_offloaded(self) -> None:
        refused = demo("tuned", SMALL_MIB)
        sizes = re.search(r"share of cuda:0 is ([\d.]+) MiB, .* need ([\d.]+) MiB; use fewer --nodes", refused.stderr)
        assert refused.status == 1 and sizes, refused.stderr
        missing_mib = float(sizes[2]) - float(sizes[1])
        report = self.check("tuned", "cuda", SMALL_MIB + math.ceil(NODES * (missing_mib + 1)))
        for node in report["nodes"]:
            self.assertGreater(node["memory_budget_bytes"], report["gpu_share_bytes"])


if __name__ == "__main__":
    TESTNET = sys.argv.pop(1)
    unittest.main()
