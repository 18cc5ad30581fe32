#!/usr/bin/env python3
"""Compares the encoder's speed with llama.cpp's on the same GGUF files.

    cargo build --release -p coel-encoder --example encoder_speed
    compare_speed.py --llama llama.cpp/build/bin --embedder all-MiniLM-L6-v2.gguf --smolvlm MODEL.gguf MMPROJ.gguf

The workloads are 256 passages of 64 to 191 tokens, and an image of five tiles. Times exclude loading and tokenizing.
Only coel's include decoding and resizing the image. Needs pillow.
"""

import argparse
import re
import subprocess
import tempfile
from pathlib import Path

from PIL import Image

LENGTHS = [64 + index * 37 % 128 for index in range(256)]
# Each is one token in BERT's vocabulary.
WORDS = ["the", "model", "runs", "on", "every", "machine", "in", "this", "house"]
TILES = 5
TILE_TOKENS = 64

# A command, the pattern of its timings in milliseconds, and how many it must print.
Run = tuple[list[object], str, int]


def seconds(command: list[object], pattern: str, count: int) -> float:
    result = subprocess.run(list(map(str, command)), capture_output=True, text=True, errors="replace", check=False)
    timings = re.findall(pattern, result.stdout + result.stderr)
    if result.returncode or len(timings) != count:
        raise SystemExit(f"{result.stderr[-2000:]}\n{command[0]}: expected {count} of {pattern!r}, found {timings}")
    return sum(map(float, timings)) / 1000


def compare(name: str, coel: Run, llama: Run, rounds: int) -> None:
    for _ in range(rounds):
        ours, theirs = seconds(*coel), seconds(*llama)
        print(f"{name}: coel {ours:.2f} s, llama.cpp {theirs:.2f} s, ratio {theirs / ours:.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--coel", default="target/release/examples/encoder_speed")
    parser.add_argument("--llama", type=Path, required=True, help="the folder with llama.cpp's programs")
    parser.add_argument("--embedder")
    parser.add_argument("--smolvlm", nargs=2, metavar=("MODEL", "MMPROJ"))
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--batch", type=int, default=256, help="llama.cpp's batch size for passages")
    parser.add_argument("flags", nargs="*", help="further flags for llama.cpp, after --")
    args = parser.parse_args()
    flags = ["-t", args.threads, "-lv", 4, "--perf", *args.flags]

    with tempfile.TemporaryDirectory() as folder:
        if args.embedder:
            passages = Path(folder, "passages.txt")
            passages.write_text("\n".join(" ".join((WORDS * length)[: length - 2]) for length in LENGTHS))
            timing = rf"([\d.]+) ms / +{sum(LENGTHS)} tokens"
            coel = [args.coel, args.threads, "text", args.embedder, *LENGTHS]
            llama = [args.llama / "llama-embedding", "-m", args.embedder, "-f", passages, *flags]
            # Printing vectors can delay its logger so much that the timings are lost at exit.
            llama += ["-b", args.batch, "-ub", args.batch, "-c", args.batch, "--embd-output-format", "none"]
            compare("passages", (coel, timing, 1), (llama, "prompt eval time = +" + timing, 1), args.rounds)
        if args.smolvlm:
            model, mmproj = args.smolvlm
            image = Path(folder, "image.jpg")
            Image.radial_gradient("L").resize((2048, 512)).convert("RGB").save(image)
            timing = rf"([\d.]+) ms / {TILES * TILE_TOKENS} tokens"
            coel = [args.coel, args.threads, "image", model, mmproj, image]
            llama = [args.llama / "llama-mtmd-cli", "-m", model, "--mmproj", mmproj, "--image", image, *flags]
            llama += ["-p", "Describe it.", "-n", 1]
            compare("image", (coel, timing, 1), (llama, r"(?:encoded|encoding done) in (\d+) ms", TILES), args.rounds)


if __name__ == "__main__":
    main()
