#!/usr/bin/env python3
"""Measures what travels between nodes for a token, and how fast answers are written, in meshes of three nodes.

    wire.py BUDGET PRECISION ROUNDS COEL_TESTNET...

Each node has room for BUDGET percent of the experts of the bundled model, which are held at PRECISION. Several programs take turns, in as many
rounds; each may have arguments, as in "coel-testnet --quality high". Bytes are those that the nodes count themselves, of calls and of replies; an answer of one token, whose prompt is known by then, is subtracted.
"""
import json
import signal
import subprocess
import sys
import time
from statistics import median

from harness import cleanup, metrics, post, spawn

TOKENS = 128
PROMPTS = ["The story of the", "A river begins", "The capital of France", "In the year 1900", "She said that", "Iron is"]
# No answer may end early by these: the bundled model's special tokens.
ENDLESS = {"logit_bias": {str(token): -100 for token in range(3)}, "ignore_eos": True, "temperature": 0}


def counted(nodes):
    pages = [metrics(node["api"]) for node in nodes]
    count = lambda name: sum(page[f"coel_{name}_total"] for page in pages)
    return [count(name) for name in ["expert_calls_sent_bytes", "expert_calls_received_bytes", "rows_remote"]]


def write(node, prompt, tokens):
    since = time.perf_counter()
    with post(node["api"] + "/v1/completions", {"prompt": prompt, "max_tokens": tokens, **ENDLESS}) as reply:
        written = json.load(reply)["usage"]["completion_tokens"]
    assert written == tokens, f"{written} tokens instead of {tokens}"
    return time.perf_counter() - since


def measure(testnet, budget, precision):
    command = [*testnet.split(), "--nodes", "3", "--budget", budget, "--precision", precision, "--json"]
    with cleanup() as stack:
        mesh = spawn(stack, *command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        nodes = document(mesh.stdout)["nodes"]
        asked = [(node, prompt) for node in nodes for prompt in PROMPTS]
        for node, prompt in asked:
            write(node, prompt, TOKENS)
        counts, seconds = [], []
        for tokens in [1, TOKENS + 1]:
            before = counted(nodes)
            seconds.append([write(node, prompt, tokens) for node, prompt in asked])
            counts.append([after - before for after, before in zip(counted(nodes), before)])
        mesh.send_signal(signal.SIGINT)
        mesh.wait()
    token = lambda short, long: (long - short) / TOKENS
    sent, received, pairs = (token(*both) / len(asked) for both in zip(*counts))
    return sent, received, pairs, 1 / median(token(*both) for both in zip(*seconds))


def document(lines):
    text = ""
    for line in lines:
        text += line.decode()
        try:
            return json.loads(text)
        except json.JSONDecodeError:
            pass
    sys.exit("the mesh did not start")


budget, precision, rounds, *testnets = sys.argv[1:]
measured = {testnet: [] for testnet in testnets}
for _ in range(int(rounds)):
    for testnet in testnets:
        measured[testnet].append(measure(testnet, budget, precision))
for testnet, figures in measured.items():
    sent, received, pairs, speed = (median(figure) for figure in zip(*figures))
    print(f"{testnet}: {sent + received:.0f} bytes per token ({sent:.0f} sent, {received:.0f} received) for {pairs:.1f} outputs of peers; {speed:.0f} tokens/s")
