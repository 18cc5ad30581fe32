"""Compares the perplexity of coel and llama.cpp on the same GGUF file, text and windows.

    pip install llama-cpp-python
    python model/scripts/gguf_perplexity.py COEL MODEL.gguf model/fixture/golden/encyclopedia.txt

`coel eval --text` scores every token of consecutive windows but the first. llama-perplexity scores only the second half of
each window, so this script gets llama.cpp's logits through its library and scores them as coel does. It fails if the
token counts differ, or the perplexities differ by more than 1 %.
"""

import argparse
import importlib
import json
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path

TOLERANCE = 0.01


def llama_cpp(model: Path, text: bytes, window: int) -> tuple[int, float]:
    """The number of tokens, and the perplexity."""
    numpy = importlib.import_module("numpy")
    llama = importlib.import_module("llama_cpp").Llama(
        str(model), n_ctx=window, n_batch=window, n_threads=os.cpu_count(), logits_all=True, verbose=False
    )
    tokens = llama.tokenize(text, add_bos=False, special=False)
    surprise, predicted = 0.0, 0
    for start in range(0, len(tokens) - 1, window):
        piece = tokens[start : start + window]
        llama.reset()
        llama.eval(piece[:-1])
        for logits, target in zip(llama.scores, piece[1:]):
            shifted = logits.astype(numpy.float64) - logits.max()
            surprise += math.log(numpy.exp(shifted).sum()) - shifted[target]
        predicted += len(piece) - 1
    return len(tokens), math.exp(surprise / predicted)


def coel(binary: Path, model: Path, text: bytes, window: int) -> tuple[int, float]:
    """The same from coel, with an f16 KV cache as in llama.cpp."""
    with tempfile.NamedTemporaryFile(suffix=".txt") as file:
        file.write(text)
        file.flush()
        command = [binary, "eval", "--model", model, "--text", file.name, "--window", window, "--kv", "f16", "--json"]
        report = json.loads(subprocess.check_output([str(word) for word in command]))
    return report["tokens"], report["perplexity"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("coel", type=Path, help="the coel binary")
    parser.add_argument("model", type=Path, help="a GGUF file")
    parser.add_argument("text", type=Path)
    parser.add_argument("--characters", type=int, help="read only the beginning of the text")
    parser.add_argument("--window", type=int, default=512, help="tokens per window")
    arguments = parser.parse_args()
    text = arguments.text.read_text()[: arguments.characters].encode()
    ours = coel(arguments.coel, arguments.model, text, arguments.window)
    print(f"coel:      {ours[0]} tokens, perplexity {ours[1]:.4f}", flush=True)
    theirs = llama_cpp(arguments.model, text, arguments.window)
    difference = ours[1] / theirs[1] - 1
    print(f"llama.cpp: {theirs[0]} tokens, perplexity {theirs[1]:.4f}\ndifference: {difference:+.2%}")
    sys.exit(0 if ours[0] == theirs[0] and abs(difference) <= TOLERANCE else 1)


if __name__ == "__main__":
    main()
