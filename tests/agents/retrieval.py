#!/usr/bin/env python3
"""Runs LangChain's and Cohere's clients against a node with a published embedding model and reranker.

The needs and the isolation are those of frameworks.py, plus access to Hugging Face during the installation.
"""

import argparse
import hashlib
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import API, absolute, node, run_isolated, start_loopback, summarize

CLIENT = Path(__file__).resolve().parent / "clients" / "retrieval_clients.py"
PACKAGES = ["langchain-openai==1.8.11", "cohere==7.4.0", "huggingface-hub==2.9.0"]
MODELS = {"embedder": "sentence-transformers/all-MiniLM-L6-v2", "reranker": "cross-encoder/ms-marco-MiniLM-L6-v2"}
# tiktoken names the files in its cache after their URLs, and checks their hashes.
VOCABULARY_URL = b"https://openaipublic.blob.core.windows.net/encodings/cl100k_base.tiktoken"


def install(packages: Path) -> None:
    programs = packages / "venv" / "bin"
    if not (programs / "pip").exists():
        subprocess.run([sys.executable, "-m", "venv", packages / "venv"], check=True)
    subprocess.run([programs / "pip", "install", "--quiet", "--disable-pip-version-check", *PACKAGES], check=True)
    for name, repository in MODELS.items():
        files = ["--include", "*.json", "--include", "model.safetensors"]
        subprocess.run([programs / "hf", "download", repository, *files, "--local-dir", packages / name], check=True)
    # LangChain would download OpenAI's vocabulary on first use. This package has the same tokens.
    subprocess.run(["npm", "install", "--silent", "--no-audit", "--prefix", packages, "js-tiktoken@1.0.21"], check=True)
    script = "require('js-tiktoken/ranks/cl100k_base').bpe_ranks"
    tokens = subprocess.check_output(["node", "--print", script], cwd=packages, text=True).split()[2:]
    cached = packages / hashlib.sha1(VOCABULARY_URL).hexdigest()
    cached.write_text("".join(f"{token} {rank}\n" for rank, token in enumerate(tokens)))


def isolated(options: argparse.Namespace, folder: Path) -> int:
    start_loopback()
    packages = options.packages
    with node(options.coel, packages / "embedder", folder, options.timeout):
        subprocess.run([options.coel, "model", "import", packages / "reranker", "--data", folder / "data"], check=True)
        command = ["timeout", str(options.timeout), packages / "venv" / "bin" / "python", CLIENT, API]
        ended = subprocess.run(command, env={"HOME": folder, "TIKTOKEN_CACHE_DIR": packages}, check=False)
    return summarize([ended.returncode == 0], folder)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--coel", type=absolute, required=True, help="the program to test")
    parser.add_argument(
        "--packages", type=absolute, metavar="DIR", help="install clients and models here, or reuse them"
    )
    parser.add_argument(
        "--timeout", type=int, default=300, metavar="SECONDS", help="for the node's start and the clients"
    )
    parser.add_argument("--isolated", type=absolute, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.isolated:
        return isolated(options, options.isolated)
    with tempfile.TemporaryDirectory(prefix="coel-retrieval-") as folder:
        packages = options.packages or Path(folder) / "packages"
        install(packages)
        return run_isolated("--packages", str(packages), "--isolated", folder)


if __name__ == "__main__":
    sys.exit(main())
