"""Measures both error rates of a running node's check of token ids, on windows of real texts.

    pip install tiktoken 'tokenizers<0.23'
    python model/scripts/measure_token_ids.py URL MODEL TOKENIZER_JSON TEXT...

Each window is a request of its own. The model's own ids should be accepted, and OpenAI's (cl100k) refused.
"""

import json
import random
import sys
import urllib.error
import urllib.request
from pathlib import Path

import tiktoken
from tokenizers import Tokenizer

WINDOW_TOKENS = [8, 32, 128]
WINDOWS = 500


def is_accepted(url: str, model: str, ids: list[int]) -> bool:
    # The check covers the ids that are truncated too, so this only saves compute.
    body = json.dumps({"model": model, "input": ids, "truncate_prompt_tokens": 3}).encode()
    request = urllib.request.Request(f"{url}/v1/embeddings", body, {"Content-Type": "application/json"})
    try:
        with urllib.request.urlopen(request):
            return True
    except urllib.error.HTTPError as error:
        if b"check_embedding_ctx_length" not in error.read():
            raise
        return False


def windows(texts: list[list[int]], length: int) -> list[list[int]]:
    rng = random.Random(length)
    starts = [(ids, rng.randrange(len(ids) - length)) for ids in rng.choices(texts, k=WINDOWS)]
    return [ids[start : start + length] for ids, start in starts]


def main(url: str, model: str, tokenizer_json: str, *files: str) -> None:
    tokenizer = Tokenizer.from_file(tokenizer_json)
    tokenizer.no_truncation()
    tokenizer.no_padding()
    texts = [Path(file).read_text(encoding="utf-8") for file in files]
    own = [tokenizer.encode(text).ids for text in texts]
    foreign = [tiktoken.get_encoding("cl100k_base").encode_ordinary(text) for text in texts]
    for length in WINDOW_TOKENS:
        refused = sum(not is_accepted(url, model, ids) for ids in windows(own, length))
        accepted = sum(is_accepted(url, model, ids) for ids in windows(foreign, length))
        print(f"{WINDOWS} windows of {length} tokens: {refused} own ones refused, {accepted} of OpenAI's accepted")


if __name__ == "__main__":
    main(*sys.argv[1:])
