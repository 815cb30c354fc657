"""Scan settings of the daily water phantom, and the values measured in its image."""

from dataclasses import dataclass

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.kernel_table import BuiltInKernel, Kernel, KernelCurve, Mtf, find_kernel
from p2pftl.scanner.synthetic.hardware_condition import RING_AT_50_MM

MAX_MAS = 10_000.0


@dataclass(frozen=True)
class PhantomProtocol:
    """Protocol with which the water phantom is scanned every day.

    Attributes:
        kvp: tube voltage, kV
        mas: tube current times rotation time, divided by the pitch, mA s
        slice_mm: slice thickness, mm
        kernel: reconstruction kernel
        size: pixels per side of the image
        fov_mm: side length of the image, mm
        diameter_mm: diameter of the water phantom, mm
        roi_mm2: area of each measured region, mm2
        edge_mm: distance of the four outer regions from the centre, mm
        mtf: modulation transfer function of a custom kernel, in which case `kernel` is its group
    """

    kvp: float = 120.0
    mas: float = 200.0
    slice_mm: float = 5.0
    kernel: BuiltInKernel = "standard"
    size: int = 512
    fov_mm: float = 250.0
    diameter_mm: float = 200.0
    roi_mm2: float = 400.0
    edge_mm: float = 70.0
    mtf: Mtf = ()

    def __post_init__(self) -> None:
        """Validate the scan settings.

        Raises:
            ScenarioError: E118 if a setting is outside the range of the scanner simulation
        """
        valid = (
            70 <= self.kvp <= 140
            and 0 < self.mas <= MAX_MAS
            and 0.5 <= self.slice_mm <= 10
            and self.kernel in RING_AT_50_MM
        )
        if not valid:
            fix = f"allowed: 70..140 kV, up to {MAX_MAS:g} mA s, 0.5..10 mm slices, a known kernel"
            problem = "the phantom protocol is outside the range of the scanner simulation"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)

    @classmethod
    def from_scanner(cls, scanner: AcquisitionSettings) -> PhantomProtocol:
        """Return a phantom protocol with the clinical settings of `scanner`."""
        kernel = find_kernel(scanner.kernel, scanner.kernels)
        return cls(
            kvp=scanner.kvp,
            mas=scanner.mas * scanner.dose / scanner.pitch,
            slice_mm=scanner.slice_mm,
            kernel=kernel.group,
            fov_mm=max(cls.fov_mm, scanner.phantom_mm + 30),
            diameter_mm=scanner.phantom_mm,
            mtf=kernel.mtf,
        )

    @property
    def pixel_mm(self) -> float:
        return self.fov_mm / self.size

    @property
    def curve(self) -> KernelCurve:
        return self.mtf or self.kernel

    @property
    def scanner(self) -> AcquisitionSettings:
        kernels: dict[str, Kernel] = {self.kernel: Kernel(self.kernel, self.mtf)}
        return AcquisitionSettings(
            kernel=self.kernel, kvp=self.kvp, mas=self.mas, slice_mm=self.slice_mm, kernels=kernels
        )


@dataclass(frozen=True)
class PhantomReading:
    """Values measured in one phantom image.

    Attributes:
        mean: mean at the centre, HU
        sd: standard deviation (noise) at the centre, HU
        unif: largest difference between an outer region and the centre, HU
        air: mean of the air around the phantom, HU
        ring: ring index: ripple of the radial profile, scaled to 50 mm from the centre, HU
        mtf50: frequency at 50 % modulation transfer, 1/mm
        nps_f: mean frequency of the noise power spectrum, 1/mm
    """

    mean: float
    sd: float
    unif: float
    air: float
    ring: float
    mtf50: float
    nps_f: float
