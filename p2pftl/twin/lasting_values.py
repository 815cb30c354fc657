"""Keep a mean over all twins at the cloud, although only some of them upload in a round.

A *lasting value* counts until its twin sends a new one. Examples are class statistics and, with
client sampling, the control variates of SCAFFOLD. The cloud stores each twin's last values and
averages them anew in every round, so a lost message leaves no error behind. A cloud that sees only
secure sums cannot do that; see `p2pftl.twin.secure_aggregation.cloud`.
"""

from dataclasses import replace

import numpy as np

from p2pftl.core.params import (
    MEMBER_COUNT,
    ParameterLayout,
    Ranges,
    Vector,
    gather_ranges,
    scatter_ranges,
)
from p2pftl.learning.tasks.sent_values import PREFIX, parse_sent_value_name
from p2pftl.twin.cloud_interfaces import Upload
from p2pftl.twin.settings import ProtocolSettings


def find_lasting_ranges(settings: ProtocolSettings, layout: ParameterLayout) -> Ranges:
    """Return the elements of the parameter vector that hold lasting values."""
    if MEMBER_COUNT in layout.names:
        kinds = zip(layout.names, layout.kinds, strict=True)
        return layout.ranges(name for name, kind in kinds if kind == "sum")
    if not (settings.sampling and settings.algorithms):
        return ()
    sends = settings.algorithms[0].sends
    return layout.ranges(
        name
        for name in layout.names
        if name.startswith(PREFIX) and sends[parse_sent_value_name(name)[0]].includes_unsampled
    )


def read_values(upload: Upload, ranges: Ranges, size: int) -> Vector:
    """Return an upload's values in `ranges` of a model of `size` elements, 0 where it has none."""
    return gather_ranges(_expand(upload, size), ranges)


def replace_values(upload: Upload, ranges: Ranges, values: Vector, size: int) -> Upload:
    """Return a copy of an upload with `values` in `ranges`, as far as it covers them."""
    vector = scatter_ranges(_expand(upload, size), ranges, values)
    return replace(upload, values=gather_ranges(vector, upload.ranges))


def _expand(upload: Upload, size: int) -> Vector:
    return scatter_ranges(np.zeros(size, np.float32), upload.ranges, upload.values)
