"""Measure secure aggregation: exactness, CPU time, bytes and correlation.

python -m benchmarks.secure_aggregation [--seeds 5] [--parameters 724000]
"""

from __future__ import annotations

import argparse
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import numpy as np
from p2pftl.twin.secure_aggregation.pairwise import (
    SecureAggregation,
    View,
    ViewMember,
    decode_sum,
    encode_fixed_point,
    pad_values,
)

from p2pftl.core.events import MessageSent
from p2pftl.core.params import ParameterLayout
from p2pftl.topology.topologies import Complete
from p2pftl.twin.security.keys import KeyStore
from tests.toys import Pull, play, toy

ROOT = Path(__file__).parents[1]
MEMBERS = 4


def measure_sum(seed: int, parameters: int) -> dict[str, float]:
    """Add and remove the pads of one sum of MEMBERS random models."""
    draw, names = np.random.default_rng(seed), [f"ct-{k}" for k in range(MEMBERS)]
    keys, weight = KeyStore.generate(names), 1 / (MEMBERS + 1)
    models = draw.standard_normal((MEMBERS, parameters), np.float32)
    members = tuple(ViewMember(name, draw.bytes(16), weight) for name in names)
    view = View("receiver", 0, ((0, parameters),), members)
    started = time.process_time()
    sent = [pad_values(x, view, keys.get_keys(n)) for n, x in zip(names, models, strict=True)]
    padded_at = time.process_time()
    total = sum(sent[1:], sent[0])
    decoded = decode_sum(total)
    ended = time.process_time()
    plain = np.sum([encode_fixed_point(model, weight) for model in models], axis=0)
    exact = weight * models.sum(axis=0, dtype=np.float64)
    return {
        "words that differ from the fixed-point sum": np.count_nonzero(total != plain),
        "largest distance from the float64 sum": np.abs(decoded - exact).max(),
        "ms to pad a model for one receiver": 1000 * (padded_at - started) / MEMBERS,
        "ms to remove the pads of a sum": 1000 * (ended - padded_at),
        "correlation of padded and plain values": max(
            abs(np.corrcoef(words[:-1].view(np.int64), model)[0, 1])
            for words, model in zip(sent, models, strict=True)
        ),
    }


def measure_round(seed: int, parameters: int) -> dict[str, float]:
    """Run one round of MEMBERS + 1 twins that do not train, with and without pads."""
    layout = ParameterLayout(("weight",), ((parameters,),), ("weight",), (0,))
    run = toy(Complete(twins=MEMBERS + 1).build(seed), rounds=1, seed=seed)
    run = replace(run, task=partial(Pull, layout=layout))
    results = []
    for secure_aggregation in (None, SecureAggregation()):
        started = time.process_time()
        with TemporaryDirectory() as folder:
            outcome = play(
                replace(run, settings=replace(run.settings, secure_aggregation=secure_aggregation)),
                Path(folder),
            )
        sent = sum(event.bytes for event in outcome.of(MessageSent))
        results.append((time.process_time() - started, sent, np.array([*outcome.vectors.values()])))
    (plain_time, plain_bytes, plain), (padded_time, padded_bytes, padded) = results
    return {
        "ms that pads add to a twin's round": 1000 * (padded_time - plain_time) / (MEMBERS + 1),
        "bytes of a round, times those without pads": padded_bytes / plain_bytes,
        "largest distance from the model without pads": np.abs(padded - plain).max(),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--parameters", type=int, default=724_000)
    options = parser.parse_args()
    seeds = range(1, options.seeds + 1)
    found = [
        measure_sum(s, options.parameters) | measure_round(s, options.parameters) for s in seeds
    ]
    print(f"| {options.parameters:,} parameters, {MEMBERS} neighbours | median | worst |")
    print("|---|---|---|")
    for title in found[0]:
        values = [row[title] for row in found]
        print(f"| {title} | {median(values):.4g} | {max(values):.4g} |")


if __name__ == "__main__":
    main()
