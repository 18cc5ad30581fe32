"""Compares a running node's vectors or ranking with those of sentence-transformers, on passages of the manual.

    pip install sentence-transformers
    coel model pull sentence-transformers/all-MiniLM-L6-v2 --name minilm
    python model/scripts/compare_embeddings.py minilm=sentence-transformers/all-MiniLM-L6-v2

Each argument is the node's name for a model, and the reference: a repository or a folder. The exit status is 1 if a
cosine is too low, a ranking differs, or a vector differs between a batch and a request of its own.
"""

import argparse
import json
import sys
import urllib.request
from pathlib import Path
from typing import Any

import torch
from sentence_transformers import CrossEncoder, SentenceTransformer
from transformers import AutoConfig

DOCS = Path(__file__).resolve().parents[2] / "docs"
QUERIES = ["How does a node join a mesh?", "what happens when the disk is full"]
UNUSUAL = ["x", "  Café  NAÏVE\tStraße\n", "日本語のテキスト、한국어, Привет, مرحبا 😀", "a" * 300, "\ufb01 ½ e\u0301"]


def passages(count: int) -> list[str]:
    """Paragraphs from across the manual, unusual texts, and a page that has to be truncated."""
    pages = [path.read_text(encoding="utf-8") for path in sorted(DOCS.glob("*.md"))]
    # The reference turns the names of special tokens into those tokens, and coel does not.
    paragraphs = [
        part for page in pages for part in page.split("\n\n") if len(part) > 80 and not {"<", "["} & set(part)
    ]
    return paragraphs[:: max(1, len(paragraphs) // count)][:count] + UNUSUAL + ["\n\n".join(paragraphs[:30])]


def post(url: str, body: dict[str, object]) -> Any:
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request) as response:
        return json.load(response)


def compare_vectors(url: str, name: str, reference: str, texts: list[str], cosine_min: float) -> bool:
    def embed(batch: list[str]) -> Any:
        return torch.tensor(
            post(f"{url}/api/embed", {"model": name, "input": batch})["embeddings"], dtype=torch.float64
        )

    model = SentenceTransformer(reference, device="cpu", model_kwargs={"dtype": torch.float32})
    # A GGUF file may state another limit than its checkpoint.
    info = post(f"{url}/api/show", {"model": name})["model_info"]
    limit = next(value for key, value in info.items() if key.endswith(".context_length"))
    if limit != model.max_seq_length:
        print(f"{name}: using the node's limit of {limit} tokens in place of {model.max_seq_length}")
        model.max_seq_length = limit
    expected = model.encode(texts, batch_size=1, convert_to_tensor=True, normalize_embeddings=True).double()
    found = embed(texts)
    cosine, error = float(torch.cosine_similarity(found, expected).min()), float((found - expected).abs().max())
    is_same = bool(torch.equal(found, torch.cat([embed([text]) for text in texts])))
    print(f"{name}: lowest cosine {cosine:.8f}, largest difference {error:.1e}, equal bits alone: {is_same}")
    return cosine >= cosine_min and is_same


def compare_ranking(url: str, name: str, reference: str, texts: list[str]) -> bool:
    model = CrossEncoder(
        reference, device="cpu", activation_fn=torch.nn.Identity(), model_kwargs={"dtype": torch.float32}
    )
    is_same, error = True, 0.0
    for query in QUERIES:
        logits = model.predict([(query, text) for text in texts], batch_size=1, convert_to_tensor=True).double()
        results = post(f"{url}/v1/rerank", {"model": name, "query": query, "documents": texts})["results"]
        order = [result["index"] for result in results]
        scores = torch.tensor([result["relevance_score"] for result in results], dtype=torch.float64)
        is_same &= order == logits.argsort(descending=True, stable=True).tolist()
        error = max(error, float((scores.logit() - logits[order]).abs().max()))
    print(f"{name}: equal ranking: {is_same}, largest difference of a logit {error:.1e}")
    return is_same


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="+", metavar="NAME=REFERENCE")
    parser.add_argument("--url", default="http://127.0.0.1:4680", help="the node's HTTP address")
    parser.add_argument("--passages", type=int, default=32, help="paragraphs of the manual to use")
    parser.add_argument("--cosine", type=float, default=0.9999, help="the lowest cosine that passes")
    arguments = parser.parse_args()
    texts, passed = passages(arguments.passages), True
    for model in arguments.models:
        name, reference = model.split("=", 1)
        if AutoConfig.from_pretrained(reference).architectures[0].endswith("ForSequenceClassification"):
            passed &= compare_ranking(arguments.url, name, reference, texts)
        else:
            passed &= compare_vectors(arguments.url, name, reference, texts, arguments.cosine)
    sys.exit(not passed)


if __name__ == "__main__":
    main()
