#!/usr/bin/env python3
"""Draws how far predictions move by how many bytes travel, for every precision of the wire.

    wire-precision.py COEL MODEL OUT.svg TEXT...

Half of each layer's experts are on another machine. The grey points are what whole numbers with a scale for each group of 32 values give on the
first 9,000 bytes of each of the bundled model's held-out texts. They were measured once, and their code was not kept.
"""
import json
import math
import subprocess
import sys

COEL, MODEL, OUT, *TEXTS = sys.argv[1:]
MODES = ["bf16"] + [f"int{bits}" for bits in range(8, 3, -1)]
PRESETS = {"int8": "high", "int6": "balanced"}
# Bytes a token and divergence.
BASELINES = {"8 bits": (3090, 5.2e-5), "6 bits": (2360, 2.8e-4), "5 bits": (2000, 7.8e-4), "4 bits": (1630, 2.7e-3)}
WIDTH, HEIGHT, LEFT, TOP, BOTTOM = 900, 420, 60, 40, 370
X_MOST, Y_DECADES = 7000, (-6, -2)


def measure(mode):
    command = [COEL, "eval", "--model", MODEL, "--wire", mode, "--held", "50", "--json", "--text", *TEXTS]
    report = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)
    print(f"{mode:8} {report['bytes_per_token']:6} bytes a token  KL {report['kl_divergence']:.1e}", flush=True)
    return report["bytes_per_token"], report["kl_divergence"]


def place(bytes_, divergence):
    first, last = Y_DECADES
    x = LEFT + bytes_ / X_MOST * (WIDTH - 20 - LEFT)
    return x, BOTTOM - (math.log10(divergence) - first) / (last - first) * (BOTTOM - TOP)


def text(x, y, what, more=""):
    return f'<text x="{x:.1f}" y="{y:.1f}" {more}>{what}</text>'


lines = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" font-family="sans-serif" font-size="12">']
lines += ['<rect width="100%" height="100%" fill="white"/>']
lines += [text(LEFT, 20, "how far predictions move (mean KL divergence, nats), by bytes a token; grey: with a scale for each 32 values", 'font-size="15"')]
for decade in range(Y_DECADES[0], Y_DECADES[1] + 1):
    y = place(0, 10**decade)[1]
    lines += [f'<path d="M{LEFT} {y:.1f}H{WIDTH - 20}" stroke="#ddd"/>', text(LEFT - 6, y + 4, f"1e{decade}", 'text-anchor="end"')]
for bytes_ in range(0, X_MOST + 1, 1000):
    lines += [text(place(bytes_, 1)[0], BOTTOM + 18, f"{bytes_:,}", 'text-anchor="middle"')]
lines += [text(WIDTH - 20, BOTTOM + 38, f"bytes a token; exact: {measure('exact')[0]:,}, at 0 nats", 'text-anchor="end"')]
measured = {mode: measure(mode) for mode in MODES}
curve = "L".join("{:.1f} {:.1f}".format(*place(*measured[mode])) for mode in MODES)
lines += [f'<path d="M{curve}" fill="none" stroke="#0072b2" stroke-width="1.5"/>']
for points, colour in [(BASELINES, "#888"), (measured, "#0072b2")]:
    for name, point in points.items():
        x, y = place(*point)
        label = f"{name}: {PRESETS[name]}" if colour != "#888" and name in PRESETS else name
        lines += [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3.5" fill="{colour}"/>']
        lines += [text(x + (7 if colour == "#888" else -7), y + (4 if colour == "#888" else 12), label, f'fill="{colour}" text-anchor="{"start" if colour == "#888" else "end"}"')]
open(OUT, "w").write("\n".join([*lines, "</svg>", ""]))
