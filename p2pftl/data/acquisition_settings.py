"""Acquisition settings of a CT scanner in a scenario."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Annotated, Literal

from annotated_types import Ge, Gt, Interval, Le

from p2pftl.data.contrast import REFERENCE_KV
from p2pftl.data.kernel_table import BuiltInKernel, Kernel, KernelCurve, find_kernel

MIN_PITCH = 0.2
MAX_PITCH = 2.0
# These settings are described and hashed only if they differ from their defaults, so that digests
# and caches made without them stay valid.
OPTIONAL_SETTINGS = ("pitch", "modulation", "reference_mm", "phantom_mm")

Voltage = Annotated[float, Interval(ge=70, le=140)]
Thickness = Annotated[float, Interval(ge=0.5, le=10)]


@dataclass(frozen=True)
class AcquisitionSettings:
    """Acquisition settings of one CT scanner.

    Attributes:
        vendor: manufacturer whose DICOM headers the simulated scanner imitates
        kernel: reconstruction kernel: soft, standard, lung, bone, or a name in `kernels`
        kvp: tube voltage in kV
        mas: tube current-time product per rotation in mA s, at dose 1
        dose: relative dose, by which `mas` is multiplied
        slice_mm: slice thickness in mm
        hu_offset: calibration error in HU
        speed: compute speed of the twin relative to the nominal speed (2 = twice as fast)
        pitch: table feed per rotation divided by the collimation
        modulation: strength of the tube current modulation by patient size: 0 for a fixed current,
            1 for the same noise in all patients
        reference_mm: water-equivalent patient diameter in mm at which tube current modulation gives
            exactly `mas`
        phantom_mm: diameter in mm of the water phantom that a simulated scanner scans every day
        kernels: the scenario's custom kernels, by name. This is not a key of the scenario file.
    """

    vendor: Literal["SIEMENS", "GE", "PHILIPS", "TOSHIBA"] = "SIEMENS"
    kernel: str = "standard"
    kvp: Voltage = 120.0
    mas: Annotated[float, Gt(0), Le(1000)] = 100.0
    dose: Annotated[float, Gt(0), Le(10)] = 1.0
    slice_mm: Thickness = 1.5
    hu_offset: Annotated[float, Interval(ge=-200, le=200)] = 0.0
    speed: Annotated[float, Ge(0.001), Le(1000)] = 1.0
    pitch: Annotated[float, Interval(ge=MIN_PITCH, le=MAX_PITCH)] = 1.0
    modulation: Annotated[float, Interval(ge=0, le=1)] = 0.0
    reference_mm: Annotated[float, Interval(ge=100, le=500)] = 240.0
    phantom_mm: Annotated[float, Interval(ge=125, le=500)] = 200.0
    kernels: Mapping[str, Kernel] = field(default_factory=dict, hash=False, metadata={"key": False})

    @property
    def kernel_group(self) -> BuiltInKernel:
        """The built-in reconstruction kernel that is most similar to `kernel`."""
        return find_kernel(self.kernel, self.kernels).group

    @property
    def curve(self) -> KernelCurve:
        """The kernel's modulation transfer function (MTF), or its group if no MTF is given."""
        return find_kernel(self.kernel, self.kernels).mtf or self.kernel_group

    @property
    def cache_key(self) -> tuple[str | float, ...]:
        """The settings that change the pixels of a simulated image."""
        numbers = self.kvp, self.mas, self.dose, self.slice_mm, self.hu_offset
        changed = self._select_optional()
        optional = [f"{name}={changed[name]}" for name in changed if name != "phantom_mm"]
        if self.kvp != REFERENCE_KV:
            optional.append("contrast")  # older caches have the contrast of 120 kV at any voltage
        if self.kernel in self.kernels:
            optional.append(repr(self.curve))
        return self.kernel, *map(float, numbers), *optional

    def describe(self) -> dict[str, object]:
        """Return the settings as a dictionary, for events and run plans."""
        left_out = (*OPTIONAL_SETTINGS, "kernels")
        always = {key: value for key, value in asdict(self).items() if key not in left_out}
        return always | self._select_optional()

    def _select_optional(self) -> dict[str, float]:
        values = {name: float(getattr(self, name)) for name in OPTIONAL_SETTINGS}
        return {
            name: value
            for name, value in values.items()
            if value != getattr(AcquisitionSettings, name)
        }


@dataclass(frozen=True)
class TwinScanner(AcquisitionSettings):
    """The scanner of one twin.

    Synthetic images are simulated with all its settings. In a simulation, stored images are
    rescanned with `kernel`, `dose` and `hu_offset`.

    Attributes:
        kernel: reconstruction kernel: soft, standard, lung, bone, or a name in `kernels`. null
            means standard, but stored images keep their own.
        kvp: tube voltage in kV. null means 120, but stored images keep their own.
        dose: relative dose, by which `mas` or the dose of stored images is multiplied
        slice_mm: slice thickness in mm. null means 1.5, but stored images keep their own.
        rescan: false if the settings only describe the scanner from which the stored images come,
            and must not change them
    """

    kernel: str | None = None  # type: ignore[assignment]
    kvp: Voltage | None = None  # type: ignore[assignment]
    slice_mm: Thickness | None = None  # type: ignore[assignment]
    rescan: bool = True

    def resolve(self, kernels: Mapping[str, Kernel]) -> AcquisitionSettings:
        """Return the settings of the simulated scanner, with defaults for those not given."""
        names = (item.name for item in fields(AcquisitionSettings))
        given = {name: value for name in names if (value := getattr(self, name)) is not None}
        given["kernels"] = kernels
        return AcquisitionSettings(**given)
