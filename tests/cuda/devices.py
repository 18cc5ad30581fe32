"""What a user of `coel` sees on broken, small and healthy CUDA installations, played by the mock.

Usage: devices.py COEL [unittest arguments]
"""

import contextlib
import functools
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
MODEL = str(HERE.parents[1] / "model/fixture")
EXPERTS = 144
PROMPT, TOKENS = "Once upon a time", 4
NETWORK = ["--listen", "/ip4/127.0.0.1/tcp/0", "--api", "127.0.0.1:0", "--mdns", "false"]
# Room for the bundled model's trunk and KV cache, and for some of its experts.
SMALL_CARD = {"MOCK_CUDA_TOTAL_MIB": "8192", "MOCK_CUDA_FREE_MIB": "324"}


@dataclass
class Run:
    status: int
    stdout: str
    stderr: str
    # The mock's log.
    events: list[str]

    def json(self) -> Any:
        assert self.status == 0, self.stderr
        return json.loads(self.stdout)

    def logged(self, kind: str) -> list[str]:
        return [event for event in self.events if event.split()[0] == kind]


def on_mock(home: str, card: dict[str, str]) -> dict[str, str]:
    """An environment without the user's settings, Python packages and Vulkan devices."""
    kept = ("PATH", "CARGO_TARGET_DIR", "MOCK_CUDA_CACHE", "MOCK_CUDA_SOURCES")
    environment = {name: os.environ[name] for name in kept if name in os.environ}
    environment |= {"VK_ICD_FILENAMES": "/nonexistent", "VK_DRIVER_FILES": "/nonexistent", "COEL_GPU_TIMEOUT": "900"}
    environment["COEL_TEST_GPU_SPEEDUP"] = "1e9"
    return environment | {"HOME": home, "MOCK_CUDA_LOG": f"{home}/mock.log"} | card


def events(home: str) -> list[str]:
    log = Path(home, "mock.log")
    lines = log.read_text().splitlines() if log.exists() else []
    assert not any(line.startswith("fault") for line in lines), lines
    return lines


def coel(*arguments: str, **card: str) -> Run:
    return run_on_mock([], list(arguments), card)


def run_on_mock(wrapper: list[str], arguments: list[str], card: dict[str, str]) -> Run:
    with tempfile.TemporaryDirectory() as home:
        command, environment = [*wrapper, str(HERE / "with-mock"), COEL, *arguments], on_mock(home, card)
        done = subprocess.run(command, check=False, env=environment, capture_output=True, text=True, timeout=600)
        return Run(done.returncode, done.stdout, done.stderr, events(home))


def generate(device: str, *arguments: str, **card: str) -> Run:
    common = ["--model", MODEL, "--max-tokens", str(TOKENS), "--json", PROMPT]
    return coel("generate", "--device", device, *common, *arguments, **card)


@functools.cache
def expected_text() -> str:
    return str(generate("cpu").json()["text"])


def complete(api: str) -> Any:
    body = json.dumps({"prompt": PROMPT, "max_tokens": TOKENS, "temperature": 0}).encode()
    url = api.removesuffix("/v1") + "/v1/completions"
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=600) as response:
        return json.load(response)


def device_thread_wakeups(process: int) -> list[str]:
    """For each of CubeCL's device threads, how often it has gone to sleep."""
    counts = []
    for thread in Path(f"/proc/{process}/task").iterdir():
        # Other threads come and go.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            status = (thread / "status").read_text()
            if re.match(r"Name:\sDS[DU]-", status):
                counts += re.findall(r"^voluntary_ctxt_switches:\s(\d+)", status, re.MULTILINE)
    return counts


class Case(unittest.TestCase):
    def assert_answers(self, run: Run, on_gpu: bool) -> None:
        answer = run.json()
        self.assertEqual(answer["kernel_class"].endswith("cuda"), on_gpu, run.stderr)
        self.assertEqual(answer["text"], expected_text())

    def assert_refused(self, *words: str, executor: str = "tuned", **card: str) -> None:
        """`cuda:0` is an error, `auto` goes on without it, and `doctor` fails. Each says why."""
        explicit, auto = (generate(device, "--executor", executor, **card) for device in ("cuda:0", "auto"))
        doctor = coel("doctor", COEL_EXECUTOR=executor, **card)
        self.assertEqual((explicit.status, doctor.status), (1, 1), explicit.stderr + doctor.stdout)
        self.assert_answers(auto, on_gpu=False)
        for text in (explicit.stderr, auto.stderr, doctor.stdout):
            for word in ("cuda:0", *words):
                self.assertIn(word, " ".join(text.split()))

    def serve(self, card: dict[str, str], *flags: str, before: Callable[[int], None] | None = None) -> Run:
        """Starts a node. The output is its status once it is ready, and a completion, `before` which comes a call with
        the node's process id."""
        with tempfile.TemporaryDirectory() as home:
            data = ["--data", f"{home}/data"]
            command = [HERE / "with-mock", COEL, "up", "--model", MODEL, *data, *NETWORK, *flags]
            log, environment = Path(home, "node.log"), on_mock(home, card)
            with log.open("w") as out, subprocess.Popen(command, env=environment, stdout=out, stderr=out) as node:
                try:
                    status = self.wait_until_ready(node, data, log)
                    if before:
                        before(node.pid)
                    answer = complete(status["api"])
                finally:
                    node.kill()
            return Run(0, json.dumps([status, answer]), log.read_text(), events(home))

    def wait_until_ready(self, node: "subprocess.Popen[bytes]", data: list[str], log: Path) -> Any:
        deadline = time.monotonic() + 240
        while node.poll() is None and time.monotonic() < deadline:
            asked = subprocess.run([COEL, "status", "--json", *data], check=False, capture_output=True)
            status = json.loads(asked.stdout or "{}")
            # A node is ready before it has loaded all its experts.
            if status.get("readiness", {}).get("ready") and status["own"]["experts"] == EXPERTS:
                return status
            time.sleep(0.2)
        self.fail(f"the node did not become ready:\n{log.read_text()}")


class Installation(Case):
    def test_auto_picks_a_healthy_card(self) -> None:
        run = generate("auto")
        self.assert_answers(run, on_gpu=True)
        self.assertNotIn("skipping", run.stderr)

    def test_nvrtc_newer_than_the_driver(self) -> None:
        card = {"MOCK_CUDA_DRIVER": "12.4", "MOCK_NVRTC": "13.0"}
        self.assert_refused("NVRTC 13.0", "newer than the driver", "install NVRTC 12.9", **card)

    def test_any_driver_takes_any_nvrtc_of_its_major_version(self) -> None:
        for driver, nvrtc in (("12.0", "12.9"), ("12.2", "12.9"), ("13.0", "13.5"), ("13.0", "12.0")):
            with tempfile.TemporaryDirectory() as cache:
                card = {"MOCK_CUDA_DRIVER": driver, "MOCK_NVRTC": nvrtc, "MOCK_CUDA_CACHE": cache}
                # The second run loads the kernels from the cache.
                for _ in range(2):
                    self.assert_answers(generate("cuda:0", **card), on_gpu=True)

    def test_cuda_11(self) -> None:
        card = {"MOCK_CUDA_DRIVER": "12.2", "MOCK_NVRTC": "11.8"}
        self.assert_refused("NVRTC 11.8", "older than 12.0", "install NVRTC 12.9", **card)
        self.assert_refused("only CUDA 11.8", "install driver 525", MOCK_CUDA_DRIVER="11.8", MOCK_NVRTC="11.8")

    def test_nvrtc_13_with_pascal_or_volta(self) -> None:
        for capability in ("61", "70"):
            card = {"MOCK_CUDA_CAPABILITY": capability, "MOCK_CUDA_DRIVER": "13.0", "MOCK_NVRTC": "13.0"}
            self.assert_refused(f"cannot compile for sm_{capability}", "install NVRTC 12.9", **card)

    def test_missing_header(self) -> None:
        self.assert_refused("cuda_runtime.h", "CUDA_PATH", MOCK_CUDA_HEADERS="0")

    def test_missing_nvrtc(self) -> None:
        self.assert_refused("NVRTC", "is not installed", MOCK_NVRTC="none")

    def test_a_usable_nvrtc_further_down_is_found(self) -> None:
        for card in (
            {"MOCK_NVRTC": "13.0,12.0", "MOCK_CUDA_DRIVER": "12.4"},
            {"MOCK_NVRTC": "13.0,12.0", "MOCK_CUDA_DRIVER": "13.0", "MOCK_CUDA_CAPABILITY": "70"},
            {"MOCK_NVRTC": "11.8,12.0"},
        ):
            run = generate("auto", **card)
            self.assert_answers(run, on_gpu=True)
            self.assertEqual({module.split()[-1] for module in run.logged("module")}, {"12.0"})


class SlowCard(Case):
    """The mock at its own speed."""

    def test_it_is_skipped(self) -> None:
        for executor in ("tuned", "burn"):
            run = generate("auto", "--executor", executor, COEL_TEST_GPU_SPEEDUP="1")
            self.assert_answers(run, on_gpu=False)
            self.assertIn("skipping cuda:0: it is not clearly faster than the CPU on this model", run.stderr)

    def test_a_node_skips_it(self) -> None:
        run = self.serve({"COEL_TEST_GPU_SPEEDUP": "1"})
        status, answer = run.json()
        self.assertEqual((status["device"][:3], answer["choices"][0]["text"]), ("cpu", expected_text()))
        self.assertEqual(run.stderr.count("not clearly faster than the CPU on this model"), 1)

    def test_vram_asks_for_it(self) -> None:
        self.assert_answers(generate("auto", "--vram", "96MiB", COEL_TEST_GPU_SPEEDUP="1"), on_gpu=True)

    def test_an_integrated_one_is_skipped_without_a_model(self) -> None:
        doctor = coel("doctor", MOCK_CUDA_INTEGRATED="1", COEL_TEST_GPU_SPEEDUP="1")
        self.assertIn("not clearly faster than the CPU on a typical model", " ".join(doctor.stdout.split()))


class Faults(Case):
    def test_wrong_attention(self) -> None:
        # Matmuls are right, so only a check of a whole layer notices.
        self.assert_refused("self-check failed", "differs from the CPU", MOCK_CUDA_CORRUPT="run")

    def test_a_kernel_of_one_family_is_checked_only_for_it(self) -> None:
        flags = ["--model", str(HERE.parents[1] / "model/tests/families/deepseek-v4"), "--device", "cuda:0"]
        run = coel("generate", *flags, "--max-tokens", "1", "b", MOCK_CUDA_CORRUPT="pool_groups")
        self.assertNotEqual(run.status, 0)
        self.assertRegex(run.stderr, r"self-check failed: layer \d+ attention")
        self.assert_answers(generate("cuda:0", MOCK_CUDA_CORRUPT="pool_groups"), on_gpu=True)

    def test_a_failing_kernel_or_a_lost_card(self) -> None:
        self.assert_refused("self-check failed", "the GPU failed", MOCK_CUDA_FAIL="combine")
        self.assert_refused("self-check failed", "the GPU failed", MOCK_CUDA_LOSE="combine")

    def test_failing_tensor_cores_are_left_out(self) -> None:
        run = generate("cuda:0", "--precision", "q8", MOCK_CUDA_FAIL="mma")
        self.assertEqual(run.json()["text"], generate("cuda:0", "--precision", "q8").json()["text"])
        self.assertIn("without tensor cores, because", run.stderr)

    def test_wrong_results_on_burn(self) -> None:
        self.assert_refused("self-check failed", "differs from the CPU", executor="burn", MOCK_CUDA_CORRUPT="unary")

    def test_a_hung_driver(self) -> None:
        for when in ("init", "sync:0"):
            self.assert_refused("did not respond", MOCK_CUDA_HANG=when, COEL_GPU_TIMEOUT="1")


class Graphs(Case):
    def decode(self, **card: str) -> tuple[Run, int]:
        """A reply of several tokens, and the number of graphs that were launched after the load."""
        with tempfile.NamedTemporaryFile() as trace:
            flags = ["--model", MODEL, "--max-tokens", "8", "--speculate", "off", "--json", PROMPT]
            run = coel("generate", "--device", "cuda:0", *flags, MOCK_CUDA_TRACE=trace.name, **card)
            last_tokens = Path(trace.name).read_text().split("launch shortlist")[-3:]
        return run, "".join(last_tokens).count("\ngraph ")

    def test_a_reply_is_the_same_with_graphs_with_overlap_and_with_neither(self) -> None:
        replayed, graphs = self.decode()
        self.assertGreater(graphs, 0)
        overlapped, graphs = self.decode(MOCK_CUDA_CAPABILITY="90", MOCK_CUDA_CHECK="1")
        self.assertGreater(graphs, 0)
        self.assertEqual(overlapped.json()["text"], replayed.json()["text"])
        for fault in ("fail", "wrong"):
            plain, graphs = self.decode(MOCK_CUDA_GRAPHS=fault)
            self.assertEqual((plain.json()["text"], graphs), (replayed.json()["text"], 0))
            self.assertIn("kernels one by one", plain.stderr)


class Memory(Case):
    def test_a_small_card_offloads_experts(self) -> None:
        run = generate("auto", **SMALL_CARD)
        self.assert_answers(run, on_gpu=True)
        self.assertTrue(run.json()["other_classes"])
        self.assertEqual(run.logged("oom"), [])

    def test_vram_includes_scratch(self) -> None:
        run = generate("cuda:0", "--vram", "96MiB")
        self.assert_answers(run, on_gpu=True)
        self.assertLessEqual(int(run.logged("peak")[-1].split()[1]), 96 << 20)

    def test_a_full_card_is_skipped(self) -> None:
        run = generate("auto", MOCK_CUDA_FREE_MIB="280")
        self.assert_answers(run, on_gpu=False)
        self.assertIn("does not fit", run.stderr)

    def test_a_node_on_a_small_card_serves(self) -> None:
        run = self.serve(SMALL_CARD)
        status, answer = run.json()
        self.assertEqual(answer["choices"][0]["text"], expected_text())
        self.assertGreater(status["own"]["ledger"]["cpu_offload_bytes"], 0)
        self.assertGreaterEqual(status["own"]["memory_by_use"]["scratch"], 8 << 20, "pinned memory is not charged")
        self.assertIn('device="cuda"', run.stderr)
        self.assertEqual(run.logged("oom"), [])

    def test_a_node_recovers_when_another_program_takes_the_memory(self) -> None:
        # Enough for the self-check, but not for the trunk and a full KV cache.
        run = self.serve({"MOCK_CUDA_FREE_MIB": "60", "MOCK_CUDA_REPORTED_MIB": "362"})
        self.assertTrue(run.logged("oom"), "the card is too large for this test")
        self.assertEqual(run.json()[1]["usage"]["completion_tokens"], TOKENS)
        self.assertIn("ran out of memory", run.stderr)


class Guest(Case):
    def wait_until_asleep(self, process: int) -> None:
        """Waits until no thread of CubeCL has woken between two looks."""
        deadline, last = time.monotonic() + 60, None
        while (now := device_thread_wakeups(process)) != last:
            self.assertTrue(now, "CubeCL has no device thread")
            self.assertLess(time.monotonic(), deadline, "a device thread keeps polling")
            last = now
            time.sleep(1)

    def test_an_idle_node_sleeps_and_wakes_for_a_request(self) -> None:
        for speedup, executor, device in (("1e9", "tuned", "cuda"), ("1e9", "burn", "cuda"), ("1", "tuned", "cpu")):
            card = {"COEL_TEST_GPU_SPEEDUP": speedup}
            status, answer = self.serve(card, "--executor", executor, before=self.wait_until_asleep).json()
            self.assertIn(device, status["device"])
            self.assertEqual(answer["choices"][0]["text"], expected_text())

    def generate_on_small_disk(self, size: str, meanwhile: str, executor: str = "tuned") -> Run:
        """Generates with the cache on a disk of `size`, while the shell command `meanwhile` runs there."""
        script = f"""mount -t tmpfs -o size={size} tmpfs "$MOCK_CUDA_CACHE" || exit
            (cd "$MOCK_CUDA_CACHE" && {meanwhile}) >&2 &
            "$@" && wait $!"""
        with tempfile.TemporaryDirectory() as cache:
            flags = ["--device", "cuda:0", "--model", MODEL, "--max-tokens", str(TOKENS), "--json", PROMPT]
            return run_on_mock(
                ["unshare", "-rm", "bash", "-c", script, "-"],
                ["generate", "--executor", executor, *flags],
                {"MOCK_CUDA_CACHE": cache},
            )

    def test_a_full_disk_under_the_kernel_cache(self) -> None:
        run = self.generate_on_small_disk("128k", "true")
        self.assert_answers(run, on_gpu=True)
        self.assertNotRegex(run.stderr, "WARN|ERROR")

    def test_a_disk_that_fills_between_two_tuned_kernels(self) -> None:
        until = "for _ in $(seq 6000); do ls coel/kernels/*/*.cbor 2>/dev/null && break; sleep 0.01; done"
        run = self.generate_on_small_disk("48m", f"{until} && ! cat /dev/zero >fill")
        self.assert_answers(run, on_gpu=True)
        self.assertNotRegex(run.stderr, "WARN|ERROR")

    def test_a_damaged_kernel_in_the_cache_is_compiled_again(self) -> None:
        with tempfile.TemporaryDirectory() as cache:
            self.assert_answers(generate("cuda:0", MOCK_CUDA_CACHE=cache), on_gpu=True)
            cut, *changed = sorted(Path(cache).glob("coel/kernels/*/*.cbor"))
            cut.write_bytes(cut.read_bytes()[:100])
            for file in changed:
                file.write_bytes(file.read_bytes().replace(b"__global__", b"__broken__"))
            self.assert_answers(generate("cuda:0", MOCK_CUDA_CACHE=cache), on_gpu=True)

    def test_a_disk_that_fills_between_two_kernels_of_burn(self) -> None:
        # The disk fills after the first kernel, and further ones must still be cached.
        size = "$(cat coel/kernels/*/cuda/*/ptx/chunk0.cbor 2>/dev/null | wc -c)"
        until = f"for _ in $(seq 6000); do [ {size} -gt $seen ] && break; sleep 0.01; done; [ {size} -gt $seen ]"
        run = self.generate_on_small_disk(
            "48m", f"seen=0 && {until} && ! cat /dev/zero >fill && seen={size} && {until}", "burn"
        )
        self.assert_answers(run, on_gpu=True)
        self.assertNotRegex(run.stderr, "WARN|ERROR")


class TwoCards(Case):
    def test_a_node_runs_a_stage_on_each(self) -> None:
        # The first NVRTC suits only the first card, and a process can load only one.
        cards = {"MOCK_CUDA_DEVICES": "2", "MOCK_CUDA_CAPABILITY": "89,70"}
        cards |= {"MOCK_CUDA_DRIVER": "13.0", "MOCK_NVRTC": "13.0,12.4"}
        run = self.serve(cards, "--device", "cuda:0,cuda:1", "--split", "layers")
        answer = run.json()[1]
        self.assertEqual(answer["choices"][0]["text"], expected_text())
        self.assertEqual(sorted(hop["device"] for hop in answer["usage"]["coel"]["route"]), [0, 1])
        self.assertEqual({module.split()[2] for module in run.logged("module")}, {"sm_89", "sm_70"})

    def test_a_missing_card_is_named(self) -> None:
        doctor = coel("doctor", "--device", "cuda:0,cuda:1")
        self.assertEqual(doctor.status, 1)
        for line in ("cuda:0: can run a stage", "cuda:1: cannot be used: the driver sees 1 device"):
            self.assertIn(line, doctor.stdout)
        node = coel("up", "--new", "--device", "cuda:0,cuda:1", *NETWORK)
        self.assertEqual(node.status, 1)
        self.assertIn("cuda:1 cannot be used: the driver sees 1 device", node.stderr)


class Report(Case):
    def test_a_healthy_card(self) -> None:
        report = coel("bench", "--report", "--json", "--model", MODEL, COEL_TEST_GPU_SPEEDUP="1").json()
        self.assertEqual((report["device"], report["gpus"][0]["name"]), ("cuda:0", "Mock GPU (sm_89)"))
        self.assertIn("12.9", str(report["nvrtc"]))
        self.assertTrue(report["self_check"])
        for case in report["self_check"]:
            self.assertLessEqual(case["error"], case["tolerance"])
        for figure in ("decode_tok_s", "prefill_tok_s", "bandwidth_share"):
            self.assertGreater(report["speed"][figure], 0)

    def test_a_small_card_times_an_offloaded_request(self) -> None:
        command = ["bench", "--report", "--model", MODEL, "--device", "cuda:0", "--vram"]
        [least] = re.findall(r"at least ([\d.]+) MiB", coel(*command, "1MiB").stdout)
        # The experts take 20 MiB, and the long request's KV cache another 9 MiB.
        run = coel(*command, f"{float(least) + 15:.0f}MiB")
        lines = re.findall(r"^offloaded: +(.*)$", run.stdout, re.MULTILINE)
        self.assertEqual((run.status, len(lines)), (0, 3), run.stdout + run.stderr)
        self.assertIn(int(lines[0].removesuffix(f" of {EXPERTS} experts on the GPU")), range(1, EXPERTS))
        for phase, line in zip(("prefill", "decode"), lines[1:], strict=True):
            self.assertRegex(line, rf"^{phase} [\d.]+ tokens/s over [1-9]\d* tokens; hit rate \d\d? %")
            self.assertNotIn(", 0 experts on the CPU, 0 MiB uploaded", line)

    def test_a_refused_card(self) -> None:
        card = {"MOCK_CUDA_DRIVER": "12.4", "MOCK_NVRTC": "13.0"}
        run = coel("bench", "--report", "--model", MODEL, "--device", "cuda:0", **card)
        self.assertEqual(run.status, 1)
        for word in ("Mock GPU", "12.4", "newer than the driver"):
            self.assertIn(word, run.stdout)


if __name__ == "__main__":
    COEL = sys.argv.pop(1)
    unittest.main()
