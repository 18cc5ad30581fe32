"""Compares the tokenizers that coel builds from GGUF metadata with llama.cpp's, id for id.

Needs `pip install tokenizers llama-cpp-python`. FOLDER holds GGUF files, such as the vocabularies in llama.cpp's `models`:

    COEL_GGUF_FOLDER=FOLDER COEL_GGUF_OUT=/tmp/tokenizers \
        cargo test --release -p coel-weights --lib write_published_tokenizers -- --ignored --nocapture
    python model/scripts/gguf_tokenizers.py FOLDER /tmp/tokenizers

The texts are this repository's docs, llama.cpp's test texts where FOLDER has them, and random mixtures of scripts.
"""

import argparse
import random
import sys
from pathlib import Path

import llama_cpp
from tokenizers import Tokenizer

ROOT = Path(__file__).resolve().parents[2]
WORDS = "the Hello WORLD camelCase 's 'LL é e\u0301 ß Привет 日本語 ひらがな 한국어 नमस्ते ไทย مرحبا 😀 👩‍👩‍👧 ² ٣ 7 2024 3.14"
SYMBOLS = '- -- == / // . , !? ( ){ _ $ " ` <div> \\'
SPACES = [
    " ",
    " ",
    " ",
    "  ",
    " " * 7,
    " " * 21,
    "\t",
    "\n",
    "\n\n",
    "\r\n",
    "\u00a0",
    "\u3000",
]


def texts(model: Path, added: list[str], count: int) -> list[str]:
    paragraphs = [part for page in sorted(ROOT.glob("docs/*.md")) for part in page.read_text("utf-8").split("\n\n")]
    published = model.with_name(model.name + ".inp")
    cases = published.read_text("utf-8").split("\n__ggml_vocab_test__\n") if published.exists() else []
    draw = random.Random(1)
    parts = WORDS.split(" ") + SYMBOLS.split(" ") + SPACES + draw.sample(added, min(len(added), 4))
    mixtures = ["".join(draw.choices(parts, k=draw.randint(1, 16))) for _ in range(count)]
    return cases + paragraphs[:count] + mixtures


def compare(model: Path, files: Path, count: int) -> bool:
    ours = Tokenizer.from_file(str(files / "tokenizer.json"))
    theirs = llama_cpp.Llama(str(model), vocab_only=True, verbose=False)
    added = [token.content for _, token in sorted(ours.get_added_tokens_decoder().items())]
    all_texts = texts(model, added, count)
    tokens, different = 0, []
    for text in all_texts:
        expected = theirs.tokenize(text.encode(), add_bos=True, special=True)
        tokens += len(expected)
        if ours.encode(text).ids != expected:
            different.append(text)
    example = f", such as {min(different, key=len)!r}" if different else ""
    print(f"{model.name}: {len(different)} of {len(all_texts)} texts ({tokens} tokens) differ{example}")
    return not different


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the GGUF files")
    parser.add_argument("written", type=Path, help="what the test wrote for them")
    parser.add_argument("--texts", type=int, default=500, help="paragraphs, and random texts")
    args = parser.parse_args()
    results = [compare(args.folder / files.name, files, args.texts) for files in sorted(args.written.iterdir())]
    sys.exit(0 if results and all(results) else 1)


if __name__ == "__main__":
    main()
