"""Checks images and embeddings on two nodes, with published models and the unmodified `openai` client.

    python images_and_embeddings.py target/release/coel

SmolVLM reads a word from a photo-sized JPEG and keeps its cache on the next turn, while MiniLM indexes the manual and
queries find the right pages. The nodes use loopback addresses without mDNS, and otherwise their default settings.

Needs `openai` and `pillow`, and downloads 600 MB from Hugging Face into a temporary folder.
Prints one line per check. Exit code: 0 if all pass, 1 if one fails, 2 for wrong usage.
"""

import argparse
import base64
import io
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import openai
from openai.types.chat import ChatCompletionMessageParam
from PIL import ExifTags, Image, ImageDraw, ImageFont

VISION = "HuggingFaceTB/SmolVLM-256M-Instruct"
EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"
MANUAL = Path(__file__).resolve().parents[2] / "docs"
QUERIES = {
    "How do I serve a LoRA adapter?": "adapters.md",
    "Run on an NVIDIA graphics card with CUDA": "gpu.md",
    "Connect machines behind a NAT through a relay": "networking.md",
    "Make the reply follow a JSON schema": "structured-output.md",
}
ISOLATED = ["--api", "127.0.0.1:0", "--listen", "/ip4/127.0.0.1/tcp/0", "--mdns", "false"]
PASSAGE_WORDS = 80
BATCH = 128
# Only whole pages are cached.
PAGE_TOKENS = 32
TIMEOUT_S = 1800


class Node:
    """A node's commands and API."""

    def __init__(self, program: Path, data: Path) -> None:
        self.program, self.data = program, data

    def run(self, *args: str) -> str:
        variables = {name: value for name, value in os.environ.items() if not name.startswith("COEL_")}
        command = [str(self.program), *args, "--data", str(self.data)]
        ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        assert ended.returncode == 0, f"coel {args[0]}: {ended.stderr}"
        return ended.stdout.strip()

    @contextmanager
    def started(self, *command: str) -> Iterator[None]:
        self.run(*command, "--detach", *ISOLATED)
        try:
            self.api = json.loads(self.run("status", "--json"))["api"]
            self.client = openai.OpenAI(base_url=f"{self.api}/v1", api_key="none", max_retries=0, timeout=TIMEOUT_S)
            yield
        except Exception:
            print(f"The log of {self.data.name} ends:", (self.data / "coel.log").read_text()[-4000:], file=sys.stderr)
            raise
        finally:
            self.run("stop")

    def counter(self, name: str) -> int:
        with urllib.request.urlopen(f"{self.api}/metrics", timeout=TIMEOUT_S) as response:
            return int(re.findall(rf"(?m)^coel_{name}_total (\d+)", response.read().decode())[0])

    def embed(self, texts: list[str]) -> list[list[float]]:
        return [item.embedding for item in self.client.embeddings.create(model=EMBEDDER, input=texts).data]

    def chat(self, messages: list[ChatCompletionMessageParam]) -> tuple[str, int, int]:
        """The default model's reply, its prompt's tokens, and how many of them were cached."""
        reply = self.client.chat.completions.create(model="default", messages=messages, temperature=0, max_tokens=24)
        assert reply.usage and reply.usage.prompt_tokens_details, reply
        cached = reply.usage.prompt_tokens_details.cached_tokens or 0
        return reply.choices[0].message.content or "", reply.usage.prompt_tokens, cached


def question(word: str) -> list[ChatCompletionMessageParam]:
    """Asks about a sign in a noisy JPEG of 12 megapixels, which is stored sideways as phones do."""
    size = (4032, 3024)
    photo = Image.new("RGB", size, "skyblue")
    draw = ImageDraw.Draw(photo)
    draw.rectangle((500, 1000, 3532, 2024), fill="white", outline="black", width=30)
    draw.text((2016, 1512), word, fill="black", font=ImageFont.load_default(560), anchor="mm")
    noise = Image.frombytes("L", size, random.Random(1).randbytes(size[0] * size[1])).convert("RGB")
    exif, file = Image.Exif(), io.BytesIO()
    exif[ExifTags.Base.Orientation] = 6
    Image.blend(photo, noise, 0.08).transpose(Image.Transpose.ROTATE_90).save(file, "JPEG", quality=92, exif=exif)
    url = f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"
    text = "What word is written on the sign?"
    return [
        {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": text}]}
    ]


def passages() -> Iterator[tuple[str, str]]:
    """The manual's words in pieces that fit the model, each with the name of its page."""
    for page in sorted(MANUAL.glob("*.md")):
        words = re.findall(r"[^\W_]+", re.sub(r"\]\([^)]*\)", "", page.read_text(encoding="utf-8")))
        for start in range(0, len(words), PASSAGE_WORDS):
            yield page.name, " ".join(words[start : start + PASSAGE_WORDS])


def search(first: Node, second: Node) -> None:
    pages, texts = map(list, zip(*passages(), strict=True))
    began = time.monotonic()
    vectors = [vector for at in range(0, len(texts), BATCH) for vector in first.embed(texts[at : at + BATCH])]
    shares = [node.counter("embedding_inputs") for node in (first, second)]
    print(f"ok index: {len(vectors)} passages in {time.monotonic() - began:.1f} s, by node {shares}")
    assert second.embed([texts[7]]) == [vectors[7]], "a vector differs alone or through another node"
    for query, expected in QUERIES.items():
        [wanted] = second.embed([query])
        scores = [sum(a * b for a, b in zip(wanted, vector, strict=True)) for vector in vectors]
        score, found = max(zip(scores, pages, strict=True))
        assert found == expected, f"{query!r} found {found}"
        print(f"ok query: {query!r} found {found} ({score:.2f})")


def check(first: Node, second: Node) -> None:
    def turn(name: str, messages: list[ChatCompletionMessageParam], word: str, encoded: int, earlier: int) -> int:
        began = time.monotonic()
        reply, tokens, cached = second.chat(messages)
        result = f"{name}: {reply!r} in {time.monotonic() - began:.1f} s, {cached} of {tokens} tokens cached"
        assert word in reply.upper(), result
        assert cached >= earlier - PAGE_TOKENS if earlier else cached == 0, result
        assert sum(node.counter("images_encoded") for node in (first, second)) == encoded, result
        print(f"ok {result}")
        messages += [{"role": "assistant", "content": reply}, {"role": "user", "content": "What does the sign say?"}]
        return tokens

    chat = question("HARBOR")
    with ThreadPoolExecutor() as pool:
        searching = pool.submit(search, first, second)
        tokens = turn("first turn", chat, "HARBOR", encoded=1, earlier=0)
        tokens = turn("next turn", chat, "HARBOR", encoded=1, earlier=tokens)
        searching.result()
    turn("turn after indexing", chat, "HARBOR", encoded=1, earlier=tokens)
    turn("another photo", question("GARDEN"), "GARDEN", encoded=2, earlier=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("coel", type=Path, help="the coel executable")
    program = parser.parse_args().coel.absolute()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        first, second = Node(program, folder / "first"), Node(program, folder / "second")
        stack.enter_context(first.started("up", "--new"))
        stack.enter_context(second.started("join", first.run("invite")))
        # The embedding model comes first, and must still not become the default.
        for model in (EMBEDDER, VISION):
            first.run("model", "pull", model)
            print(f"ok pull: {model}")
        check(first, second)


if __name__ == "__main__":
    main()
