#!/usr/bin/env python3
"""Fewer bytes between nodes, against how far predictions move: rounding, token fusion, token pruning, skipped and deferred experts.

    pip install numpy "tokenizers<1"
    OPENBLAS_NUM_THREADS=1 lossy.py prefill|decode RESULTS.json        # measures
    lossy.py plot PREFILL.json DECODE.json > lossy.svg

The bundled model at a home with half of each layer's experts; two hosts have a quarter each. A row goes to a host once, and one sum comes back.
Bits are those of a value that travels, over all that exact answers would send. In prefill, 384 tokens of each window are a prompt, and what
counts are the predictions after it. In decode, every row and every prediction counts.
"""
import json
import math
import sys
from collections import namedtuple

import numpy as np

from tiny import EXPERTS, LAYERS, WIDTH, WINDOW, exact, experts, forward, predictions, route, windows

PROMPT, GROUP, BLOCK = 384, 32, 128
HOSTS = [np.random.default_rng(layer).permutation([0] * 12 + [1] * 6 + [2] * 6) for layer in range(LAYERS)]
# Rows that one host gets for a layer: `window` says of which text, `rank` orders them by the attention they receive, from 0 to 1.
Flight = namedtuple("Flight", "layer x chosen weights residual window rank")


def magnitude(x):
    """Of each row, two to the mean exponent of its values."""
    return 2.0 ** np.floor(np.frexp(x)[1].mean(1, keepdims=True) - 1)


def rice(numbers):
    """Bits that whole numbers take as Rice codes, in blocks."""
    blocks = np.where(numbers < 0, -2 * numbers - 1, 2 * numbers).astype(np.int64).reshape(-1, BLOCK)
    return (np.min([(blocks >> low).sum(1) + BLOCK * (1 + low) for low in range(14)], 0) + 8).sum()


# What can be done with a flight: each returns the sums for its rows, and the bits of all values, there and back.


def scaled(bits):
    """Rows and sums as whole numbers of so many bits, with a scale of 16 bits for each group."""

    def rounded(x):
        groups, most = x.reshape(-1, GROUP), 2 ** (bits - 1) - 1
        scale = (np.abs(groups).max(1, keepdims=True) / most).astype(np.float16).astype(np.float32)
        scale[scale == 0] = 1
        return (np.clip(np.round(groups / scale), -most, most) * scale).reshape(x.shape)

    return lambda f: (rounded(experts(f.layer, rounded(f.x), f.chosen, f.weights)), 2 * f.x.size * (bits + 16 / GROUP))


def stepped(bits):
    """Rows in steps that follow their size and weight, sums in steps that follow the residual: `--quality int8` and its like."""

    def option(f):
        counts = 2.0 ** np.floor(np.log2(np.sqrt((f.weights**2 * (f.chosen >= 0)).sum(1, keepdims=True))))
        step = (magnitude(f.x) * 2.0 ** (3 - bits) / counts).astype(np.float32)
        rows = np.round(f.x / step)
        last = (magnitude(f.residual) * 2.0 ** (1 - bits)).astype(np.float32)
        sums = np.round(experts(f.layer, rows * step, f.chosen, f.weights) / last)
        return sums * last, rice(rows) + rice(sums)

    return option


def exactly(f):
    return experts(f.layer, f.x, f.chosen, f.weights), 2 * f.x.size * 32


def only(f, chosen, then):
    """The same for the experts that are left."""
    travel, sums = (chosen >= 0).any(1), np.zeros_like(f.x)
    part = {name: getattr(f, name)[travel] for name in ["x", "weights", "residual", "window", "rank"]}
    sums[travel], bits = then(f._replace(chosen=chosen[travel], **part))
    return sums, bits


def pruning(share, then):
    """So many of the rows, those with the least attention, get nothing."""
    return lambda f: only(f, np.where(f.rank[:, None] < share, -1, f.chosen), then)


def skipping(least, then):
    """Experts whose weight is below a share of the row's first are left out."""
    return lambda f: only(f, np.where(f.weights < least * f.weights[:, :1], -1, f.chosen), then)


def fusion(room, then, first_order=False):
    """Rows for the same experts of the host travel as their mean, with their mean weights, where they are close to one of them. How close is
    relative to their length, and follows what the error does: the residual's size over the weight of the experts. With `first_order`, the home
    adds what the experts' exact derivative makes of a row's difference from the mean: a bound, since it would need their weights."""

    def option(f):
        weights = np.zeros((len(f.x), EXPERTS), np.float32)
        rows, slots = np.nonzero(f.chosen >= 0)
        weights[rows, f.chosen[rows, slots]] = f.weights[rows, slots]
        alike = f.window * (1 << EXPERTS) + (weights > 0) @ (1 << np.arange(EXPERTS))
        unit = f.x / np.linalg.norm(f.x, axis=1, keepdims=True)
        radius = room * np.sqrt((f.residual**2).mean(1)) / weights.sum(1)
        group, groups = np.full(len(f.x), -1), 0
        order = np.argsort(alike, kind="stable")
        for rows in np.split(order, np.nonzero(np.diff(alike[order]))[0] + 1):
            distances = np.sqrt(np.maximum(2 - 2 * unit[rows] @ unit[rows].T, 0))
            for near, row in zip(distances <= np.minimum(radius[rows, None], radius[rows]), rows):
                if group[row] < 0:
                    group[rows[near & (group[rows] < 0)]] = groups
                    group[row] = groups
                    groups += 1
        first = np.unique(group, return_index=True)[1]
        total = lambda values: np.stack([np.bincount(group, column, groups) for column in values.T], 1).astype(np.float32)
        count = np.bincount(group)[:, None]
        mean = total(weights) / count
        chosen = np.argsort(mean == 0, 1, kind="stable")[:, : f.chosen.shape[1]]
        of_chosen = np.take_along_axis(mean, chosen, 1)
        chosen[of_chosen == 0] = -1
        sums, bits = then(f._replace(x=total(f.x) / count, chosen=chosen, weights=of_chosen, residual=f.residual[first]))
        sums = sums[group] * (weights.sum(1) / mean.sum(1)[group])[:, None]
        if first_order:
            x, small = (total(f.x) / count)[group], 0.01
            near = experts(f.layer, x + small * (f.x - x), f.chosen, f.weights)
            sums += (near - experts(f.layer, x, f.chosen, f.weights)) / small
        return sums, bits

    return option


class Study:
    def __init__(self, phase):
        self.ids, self.is_prefill = windows(0, 3), phase == "prefill"
        self.first = PROMPT - 1 if self.is_prefill else 0
        # Of a prompt's last layer, only the last row needs experts.
        self.layers = LAYERS - 1 if self.is_prefill else LAYERS
        self.rows = np.tile(np.arange(WINDOW) < (PROMPT if self.is_prefill else WINDOW), len(self.ids))
        self.exact = predictions(forward(self.ids, exact)[:, self.first :])

    def ranks(self, layer, mass):
        """None of a prompt's rows can be pruned in the first third of the layers; its first and its last never."""
        ranks = np.ones(self.ids.shape)
        if self.is_prefill and layer >= LAYERS // 3:
            received = mass[:, :PROMPT] / np.arange(PROMPT, 0, -1)
            ranks[:, 1 : PROMPT - 1] = (received.argsort(1).argsort(1) / PROMPT)[:, 1:-1]
        return ranks.reshape(-1)

    def judge(self, options):
        """Bits of a value, and the divergence, with an option for each layer."""
        bits = values = 0

        def routed(layer, x, residual, mass):
            nonlocal bits, values
            chosen, weights = route(layer, x)
            host = np.where(self.rows[:, None] & (layer < self.layers), HOSTS[layer][chosen], 0)
            sums, rank = experts(layer, x, np.where(host > 0, -1, chosen), weights), self.ranks(layer, mass)
            for there in 1, 2:
                at = np.nonzero((host == there).any(1))[0]
                if len(at):
                    mine = np.where(host == there, chosen, -1)[at]
                    more, took = options[layer](Flight(layer, x[at], mine, weights[at], residual[at], at // WINDOW, rank[at]))
                    sums[at] += more
                    bits, values = bits + took, values + 2 * more.size
            return sums

        divergence = self.divergence(routed)
        return bits / values, divergence

    def deferred(self, least):
        """Remote experts below a share of the row's first are added a layer later: how many of them that are, and the divergence."""
        late, counts = 0, np.zeros(2)

        def routed(layer, x, residual, mass):
            nonlocal late, counts
            chosen, weights = route(layer, x)
            remote = HOSTS[layer][chosen] > 0
            defer = remote & (weights < least * weights[:, :1]) & (layer + 1 < LAYERS)
            counts += defer.sum(), remote.sum()
            sums = experts(layer, x, np.where(defer, -1, chosen), weights) + late
            late = experts(layer, x, np.where(defer, chosen, -1), weights)
            return sums

        divergence = self.divergence(routed)
        return counts[0] / counts[1], divergence

    def divergence(self, routed):
        found = predictions(forward(self.ids, routed)[:, self.first :])
        return float((np.exp(self.exact) * (self.exact - found)).sum(-1).mean())


def measure(phase):
    study, results = Study(phase), {}

    def note(name, label, found):
        results.setdefault(name, []).append((label, *map(float, found)))
        print(f"{name:28} {label!s:8} {found[0]:6.2f} {found[1]:.2e}", flush=True)

    everywhere = lambda option: study.judge([option] * LAYERS)
    alone = lambda option, layer: study.judge([option if other == layer else exactly for other in range(LAYERS)])
    for bits in range(4, 9):
        note("a scale for each group", f"int{bits}", everywhere(scaled(bits)))
        note("steps by effect", f"int{bits}", everywhere(stepped(bits)))
        if phase == "prefill":
            for room in 1, 4:
                name = "steps and fusion" if room == 1 else "steps and more fusion"
                note(name, f"int{bits}", everywhere(fusion(room * 2.0**-bits, stepped(bits))))
            note("steps, more fusion, first order", f"int{bits}", everywhere(fusion(4 * 2.0**-bits, stepped(bits), True)))
    if phase == "prefill":
        for room in 0.03, 0.1, 0.3:
            note("fusion alone", room, everywhere(fusion(room, exactly)))
        for share in 0.1, 0.25, 0.5, 1:
            note("steps and pruning", share, everywhere(pruning(share, stepped(7))))
        for layer in range(LAYERS // 3, study.layers):
            note("pruning a quarter, one layer", layer, alone(pruning(0.25, exactly), layer))
    else:
        for least in 0.1, 0.2, 0.4, 0.7:
            note("steps and skipping", least, everywhere(skipping(least, stepped(7))))
        for layer in range(LAYERS):
            note("skipping below 0.3, one layer", layer, alone(skipping(0.3, exactly), layer))
        for least in 0.2, 0.4, 0.7, 2:
            note("skipping", least, everywhere(skipping(least, exactly)))
            note("deferring", least, study.deferred(least))
    return results


def plot(phases):
    """A panel for each phase: divergence over bits."""
    lines = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 920 420" font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    colors = ["#777", "#0072b2", "#d55e00", "#cc79a7", "#e69f00", "#009e73"]
    for left, (title, results) in zip([60, 510], phases.items()):
        place = lambda bits, divergence: (left + 44 * bits, 60 - 75 * (math.log10(divergence) + 1))
        right = place(9, 1)[0]
        lines.append(f'<text x="{left}" y="20" font-size="15">{title}: KL divergence over bits of a value</text>')
        lines += [f'<text x="{place(bits, 1)[0]}" y="378" text-anchor="middle">{bits}</text>' for bits in range(10)]
        for power in range(-5, 0):
            y = place(0, 10**power)[1]
            lines.append(f'<path d="M{left} {y}H{right}" stroke="#ddd"/>')
            lines.append(f'<text x="{left - 6}" y="{y + 4}" text-anchor="end">1e{power}</text>')
        shown = [(name, points) for name, points in results.items() if name.startswith(("a scale", "steps"))]
        for index, (name, points) in enumerate(shown):
            color = colors[-1 if name.endswith(("pruning", "skipping")) else index]
            drawn = [place(bits, divergence) for _, bits, divergence in sorted(points, key=lambda point: point[1])]
            path = "L".join(f"{x:.1f} {y:.1f}" for x, y in drawn)
            lines.append(f'<path d="M{path}" fill="none" stroke="{color}" stroke-width="1.5"/>')
            lines += [f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{color}"/>' for x, y in drawn]
            lines.append(f'<text x="{right}" y="{52 + 16 * index}" text-anchor="end" fill="{color}">{name}</text>')
    return "\n".join([*lines, "</svg>"])


if __name__ == "__main__":
    if sys.argv[1] == "plot":
        print(plot(dict(zip(["prefill", "decode"], (json.load(open(path)) for path in sys.argv[2:])))))
    else:
        results = measure(sys.argv[1])
        with open(sys.argv[2], "w") as file:
            json.dump(results, file, indent=1)
