"""FedAvg: average the uploaded models, weighted by their numbers of training samples.

For example, the values 1, 2 and 5 from twins with 10, 20 and 10 samples give 100 / 40 = 2.5.
Tensors of the kind "sum", such as class statistics, are averaged with equal weights instead.

Reference: McMahan et al. 2017, https://arxiv.org/abs/1602.05629
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from p2pftl.core.params import ParameterLayout, Vector, gather_ranges
from p2pftl.policies.cloud.similarity import mask_tensor_kinds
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
    total = np.zeros(layout.size, np.float64)
    weights = np.zeros(layout.size, np.float64)
    is_sum = mask_tensor_kinds(layout, "sum")
    for name in sorted(uploads):  # so that rounding does not depend on the order of arrival
        upload = uploads[name]
        offset = 0
        shares = np.where(is_sum, 1.0, upload.samples)
        for start, stop in upload.ranges:
            values = upload.values[offset : offset + stop - start].astype(np.float64)
            total[start:stop] += shares[start:stop] * values
            weights[start:stop] += shares[start:stop]
            offset += stop - start
    mean: Vector = np.divide(total, weights, out=total, where=weights > 0).astype(np.float32)
    return mean if fallback is None else np.where(weights > 0, mean, fallback)
