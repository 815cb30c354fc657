"""User-defined CT reconstruction kernels, in addition to the four built-in kernels."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Annotated, Literal, get_args

from annotated_types import Gt, Interval, Len

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

BuiltInKernel = Literal["soft", "standard", "lung", "bone"]
BUILT_IN_KERNELS: tuple[BuiltInKernel, ...] = get_args(BuiltInKernel)
Mtf = tuple[tuple[Annotated[float, Gt(0)], Annotated[float, Interval(ge=0, le=3)]], ...]
"""Points (frequency in 1/mm, modulation transfer) that follow the implicit point (0, 1)."""
Gain = tuple[tuple[Annotated[float, Gt(0)], Annotated[float, Interval(ge=0, le=1000)]], ...]
"""Points (frequency in 1/mm, ratio of two kernels' MTFs) that follow the implicit point (0, 1)."""
KernelCurve = str | Mtf
"""A kernel as the scan simulation needs it: the name of a built-in kernel, or an MTF."""
MAX_MTF50 = 0.87  # 1/mm; the simulated detector samples up to 0.88
MAX_LAST_MTF = 0.2


@dataclass(frozen=True)
class Kernel:
    """A CT reconstruction kernel, described by its modulation transfer function (MTF).

    Attributes:
        group: the most similar built-in kernel. This group is reported to neighbouring twins.
        mtf: points [frequency in 1/mm, modulation transfer] from a data sheet or a wire phantom.
            The last value must be 0.2 or less. If empty, the curve of `group` is used.
        gain_from: by the name of another kernel, the points [frequency in 1/mm, gain] of the filter
            that turns its stored images into this kernel's. `p2pftl twin fit` measures them.
    """

    group: BuiltInKernel
    mtf: Annotated[Mtf, Len(0, 200)] = ()
    gain_from: dict[str, Annotated[Gain, Len(1, 200)]] = field(default_factory=dict, hash=False)

    def __post_init__(self) -> None:
        """Validate the MTF curve.

        Raises:
            ScenarioError: E118 if the scanner simulation cannot use the curve
        """
        for gain in self.gain_from.values():
            if any(low[0] >= high[0] for low, high in pairwise(gain)):
                problem = "the frequencies of the kernel's gain_from must be strictly increasing"
                raise ScenarioError(codes.OUT_OF_RANGE, problem, fix="sort the points")
        if not self.mtf:
            return
        if any(low[0] >= high[0] for low, high in pairwise(self.mtf)):
            problem = (
                "the frequencies of the kernel's mtf (modulation transfer function) must be "
                "strictly increasing"
            )
            fix = "sort the points"
        elif not any(f <= MAX_MTF50 and value <= 0.5 for f, value in self.mtf):
            problem = f"mtf must fall to 0.5 or less by {MAX_MTF50}/mm, the simulation's limit"
            fix = "give frequencies in 1/mm: 4 lp/cm are 0.4"
        elif self.mtf[-1][1] > MAX_LAST_MTF:
            problem = (
                f"the kernel's mtf curve (modulation transfer function) ends above {MAX_LAST_MTF}"
            )
            fix = "add the frequency at which the modulation transfer is 0.1"
        else:
            return
        raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)


def find_kernel(name: str, kernels: Mapping[str, Kernel]) -> Kernel:
    """Look up a built-in or user-defined reconstruction kernel by name.

    Raises:
        ScenarioError: E118 if the name is unknown
    """
    table = {group: Kernel(group) for group in BUILT_IN_KERNELS} | dict(kernels)
    if name not in table:
        fix = f"allowed: {', '.join(table)}, or a kernel that you add under `kernels`"
        raise ScenarioError(
            codes.OUT_OF_RANGE, f"CT reconstruction: unknown kernel {name[:32]}", fix=fix
        )
    return table[name]
