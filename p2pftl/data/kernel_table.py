"""Reconstruction kernels that a user adds to the four built-in ones."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Literal, get_args

from annotated_types import Gt, Interval, Len

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

BuiltInKernel = Literal["soft", "standard", "lung", "bone"]
BUILT_IN_KERNELS: tuple[BuiltInKernel, ...] = get_args(BuiltInKernel)
Mtf = tuple[tuple[Annotated[float, Gt(0)], Annotated[float, Interval(ge=0, le=3)]], ...]
"""Points (frequency in 1/mm, modulation transfer), after (0, 1)."""
KernelCurve = str | Mtf
"""What the acquisition needs of a kernel: the name of a built-in one, or its MTF."""

MAX_MTF50 = 0.87  # 1/mm; the detector of the model samples up to 0.88
MAX_LAST_MTF = 0.2


@dataclass(frozen=True)
class Kernel:
    """A reconstruction kernel, as a data sheet or a wire phantom describes it.

    Attributes:
        group: built-in kernel that is most like it; neighbours are told this group
        mtf: points [frequency in 1/mm, modulation transfer], down to 0.2 or less; without any, the
            curve of the group
    """

    group: BuiltInKernel
    mtf: Annotated[Mtf, Len(0, 200)] = ()

    def __post_init__(self) -> None:
        """Check the curve.

        Raises:
            ScenarioError: E118 if the model cannot use it
        """
        if not self.mtf:
            return
        if any(low[0] >= high[0] for low, high in pairwise(self.mtf)):
            problem = "the frequencies of mtf do not rise"
            fix = "sort the points"
        elif not any(f <= MAX_MTF50 and value <= 0.5 for f, value in self.mtf):
            problem = f"mtf has no point of 0.5 or less up to {MAX_MTF50}/mm, the model's limit"
            fix = "give frequencies in 1/mm: 4 lp/cm are 0.4"
        elif self.mtf[-1][1] > MAX_LAST_MTF:
            problem = f"mtf ends above {MAX_LAST_MTF}"
            fix = "add the frequency at which it is 0.1"
        else:
            return
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)


def find_kernel(name: str, kernels: Mapping[str, Kernel]) -> Kernel:
    """Return the built-in or added kernel of this name.

    Raises:
        ScenarioError: E118 if there is none
    """
    table = {group: Kernel(group) for group in BUILT_IN_KERNELS} | dict(kernels)
    if name not in table:
        fix = f"allowed: {', '.join(table)}, or one that you add under `kernels`"
        raise ScenarioError(codes.OUT_OF_RANGE, f"kernel = {name[:32]}", fix=fix)
    return table[name]
