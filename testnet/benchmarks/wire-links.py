#!/usr/bin/env python3
"""Measures prompts and chats over slow links, in meshes of three nodes that each have room for half of the bundled model's experts.

    wire-links.py COEL_TESTNET prompts|chats ROUNDS WIRE...

The modes of the wire take turns. Prompts have about 512 tokens, and together more than the prefix cache holds.
"""
import json
import pathlib
import subprocess
import sys
import tempfile
from statistics import median

TESTNET, KIND, ROUNDS, *WIRES = sys.argv[1:]
WORKLOADS = {
    "prompts": ("100Mbit/s", "0.2ms", 'domains = ["speeches", "encyclopedia"], requests = 18, prompt_words = 310, max_tokens = 1'),
    "chats": ("10Mbit/s", "1ms", 'domains = ["chat"], requests = 18'),
}


def run(wire):
    rate, delay, workload = WORKLOADS[KIND]
    nodes = ", ".join(f'{{ name = "{name}", memory = "50%", quality = "{wire}" }}' for name in "abc")
    with tempfile.TemporaryDirectory() as folder:
        scenario = pathlib.Path(folder, "scenario.toml")
        scenario.write_text(f"""
            nodes = [{nodes}]
            links = [{{ rate = "{rate}", delay = "{delay}" }}]
            workload = {{ {workload} }}
            expect = {{ same_answers = false }}
        """)
        ended = subprocess.run([TESTNET, "run", scenario, "--json"], capture_output=True, text=True)
    if ended.returncode:
        sys.exit(ended.stderr)
    report = json.loads(ended.stdout)
    of = lambda name: median([answer[name] for answer in report["answers"] if answer[name]] or [0])
    megabytes = sum(link["bytes"] for link in report["links"]) / 1e6
    return of("prompt_tokens"), of("first_token_s") * 1e3, report["undisturbed"]["first_token_s_median"] * 1e3, of("tokens_per_s"), megabytes


rounds = [[run(wire) for wire in WIRES] for _ in range(int(ROUNDS))]
for wire, runs in zip(WIRES, zip(*rounds)):
    tokens, first, unlimited, speed, megabytes = map(median, zip(*runs))
    each = ", ".join(f"{figures[1]:.0f}" for figures in runs)
    print(f"{wire:9} {tokens:.0f} tokens: first token after {first:.0f} ms ({each}; {unlimited:.0f} without limits), {speed:.0f} tokens/s, {megabytes:.1f} MB")
