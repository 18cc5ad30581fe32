#!/usr/bin/env python3
"""How well a token's experts are predicted one layer ahead, with and without what a trace teaches.

    pip install numpy "tokenizers<1"
    OPENBLAS_NUM_THREADS=1 predictor.py

The bundled model decodes its held-out texts, with memory for none, a quarter or half of all experts, those that were used last. The next layer's
attention and router see each row with the outputs of the experts in memory. What is trained, for each expert, is a linear map from its input to
what its output would add to the next router's scores. It is fitted on every other window of the texts, and judged on the rest. Printed are the
bytes of the maps over those of the experts, both at 16 bits; the share of the chosen experts that are among as many predicted; the same of those
that have to be read; and the share that is in memory, if experts take what the maps would.
"""
from collections import OrderedDict

import numpy as np

from tiny import EXPERTS, LAYERS, WIDTH, WINDOW, attend, best, experts, forward, norm, route, scores, shared, weight, windows

EXPERT_VALUES = 3 * 96 * WIDTH


def in_memory(chosen, share):
    """Which of the experts `chosen [layers, rows, CHOSEN]` are in memory when they are needed."""
    room, memory, found = int(share * LAYERS * EXPERTS), OrderedDict(), np.zeros(chosen.shape, bool)
    for row in range(chosen.shape[1]):
        for layer in range(LAYERS):
            needed = [(layer, expert) for expert in chosen[layer, row]]
            found[layer, row] = [expert in memory for expert in needed]
            for expert in needed:
                memory[expert] = True
                memory.move_to_end(expert)
            while len(memory) > room:
                memory.popitem(last=False)
    return found


def trained(x, weights, missing, train, rank):
    """Adds up the maps of the experts whose outputs are missing, by ridge regression on the `train` rows."""
    axes = np.linalg.eigh(x[train].T @ x[train])[1][:, ::-1][:, :rank]
    inputs = np.hstack([x @ axes, np.ones((len(x), 1), np.float32)])
    features = lambda rows: (weights[rows][:, :, None] * inputs[rows][:, None]).reshape(len(rows), -1)
    square, product = 0, 0
    for rows in np.array_split(train, 16):
        square, product = square + features(rows).T @ features(rows), product + features(rows).T @ missing[rows]
    square[np.diag_indices(len(square))] += 0.1 * np.trace(square) / len(square)
    maps = np.linalg.solve(square, product)
    return np.concatenate([features(rows) @ maps for rows in np.array_split(np.arange(len(x)), 16)])


def main():
    ids = windows(0, None)
    trace = []

    def routed(layer, x, residual, _):
        chosen, weights = route(layer, x)
        trace.append((x, residual, chosen, weights, scores(layer, x)))
        return experts(layer, x, chosen, weights)

    forward(ids, routed)
    window = np.arange(ids.size) // WINDOW
    train, test = np.nonzero(window % 2 == 0)[0], np.nonzero(window % 2)[0]
    chosen = np.stack([layer[2] for layer in trace])
    print("held  trained  bytes  recall, by layer                   of experts read  in memory")
    for share in 0, 0.25, 0.5:
        held, results = in_memory(chosen, share), {}
        for layer, (x, residual, _, weights, _) in enumerate(trace[:-1]):
            known = experts(layer, x, np.where(held[layer], chosen[layer], -1), weights)
            missing = np.where(held[layer], 0, weights)
            partly = residual + shared(layer, x) + known
            whole = partly + experts(layer, x, chosen[layer], missing)
            rows, ahead = (hidden.reshape(*ids.shape, WIDTH) for hidden in [whole, partly])
            ahead = (ahead + attend(layer + 1, rows, ahead)[0]).reshape(-1, WIDTH)
            seen = scores(layer + 1, norm(ahead, weight(layer + 1, "post_attention_layernorm.weight")))
            true = trace[layer + 1][4]
            error = true - seen
            error -= error.mean(1, keepdims=True)
            dense = np.zeros((len(x), EXPERTS), np.float32)
            np.put_along_axis(dense, chosen[layer], missing, 1)
            # A layer that has all its experts predicts nothing.
            waits = dense.any(1)
            learn, judge = train[waits[train]], test[waits[test]]
            for rank in 0, 32, 64:
                found = seen + trained(x, dense, error, learn, rank) if rank else seen
                hits = (best(found[judge])[:, None] == best(true[judge])[:, :, None]).any(2)
                results.setdefault(rank, []).append((hits.mean(), hits[~held[layer + 1][judge]].mean()))
        for rank, found in results.items():
            recall, read = np.array(found).T
            size = EXPERTS * (rank + 1) / EXPERT_VALUES if rank else 0
            layers = " ".join(f"{value:.3f}" for value in recall)
            hits = in_memory(chosen, share + size).mean()
            print(f"{share:4} {f'rank {rank}' if rank else 'no':>8} {size:6.1%}  {recall.mean():.3f}: {layers}  {read.mean():15.3f} {hits:10.3f}", flush=True)


main()
