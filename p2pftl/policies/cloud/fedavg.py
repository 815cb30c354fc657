"""FedAvg: average the uploaded models, weighted by their numbers of training samples.

For example, the values 1, 2 and 5 from twins with 10, 20 and 10 samples give 100 / 40 = 2.5.
Tensors of the kind "sum", such as class statistics, are averaged with equal weights instead.

Reference: McMahan et al. 2017, https://arxiv.org/abs/1602.05629
"""

from bisect import bisect, bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar

import numpy as np

from p2pftl.core.params import ParameterLayout, Ranges, Vector, gather_ranges, weighted_sum
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, CoordinatorReply, Upload


@dataclass(frozen=True)
class FedAvg(Coordinator):
    """FedAvg: average the uploaded models, weighted by their numbers of training samples.

    Each tensor is averaged over the twins that sent it.
    """

    is_mean: ClassVar[bool] = True
    needs_only_mean: ClassVar[bool] = True

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        mean = average_uploads(uploads, layout)
        models = {name: gather_ranges(mean, upload.ranges) for name, upload in uploads.items()}
        return CoordinatorReply(models, memory)


def average_uploads(
    uploads: Mapping[str, Upload],
    layout: ParameterLayout,
    fallback: Vector | None = None,
) -> Vector:
    """Average the uploads by sample count, but tensors of the kind "sum" with equal weights.

    Args:
        fallback: values for elements that no twin sent, [size]; 0 if None
    """
    mean = np.zeros(layout.size, np.float32) if fallback is None else fallback.copy()
    kinds = zip(layout.names, layout.kinds, strict=True)
    sums = layout.ranges(name for name, kind in kinds if kind == "sum")
    # Sorted, so that rounding does not depend on the order of arrival.
    ordered = [uploads[name] for name in sorted(uploads)]
    for (start, stop), parts in _cut_into_pieces(ordered, sums).items():
        is_sum = any(first <= start < last for first, last in sums)
        weights = [1.0 if is_sum else float(part.samples) for part in parts]
        if total := sum(weights):
            values = [part.values for part in parts]
            mean[start:stop] = weighted_sum(values, weights, divisor=total)
    return mean


def _cut_into_pieces(
    uploads: Sequence[Upload], cuts: Ranges
) -> dict[tuple[int, int], list[Upload]]:
    """Cut the uploads at the ends of all their ranges and of `cuts`, without copying values.

    Returns:
        For each piece [start, stop) of the model, the parts of the uploads that cover it.
    """
    spans = {*cuts, *(span for upload in uploads for span in upload.ranges)}
    edges = sorted({edge for span in spans for edge in span})
    pieces: dict[tuple[int, int], list[Upload]] = defaultdict(list)
    for upload in uploads:
        rest = upload.values
        for first, last in upload.ranges:
            for start, stop in pairwise(edges[bisect_left(edges, first) : bisect(edges, last)]):
                part = Upload(rest[: stop - start], ((start, stop),), upload.samples)
                pieces[start, stop].append(part)
                rest = rest[stop - start :]
    return pieces
