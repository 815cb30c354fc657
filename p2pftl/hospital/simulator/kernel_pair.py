"""Measure two reconstruction kernels against each other, from one scan reconstructed twice.

Each direction has a fit of its own. Detail that the softer kernel has removed cannot be restored,
so the sharpening filter is not simply the inverse of the softening one.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean

import numpy as np
from scipy import ndimage

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.data.archives import is_folder
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.dicom.decoders import HeaderDecoder
from p2pftl.data.dicom.folder import FolderReader, ListedSlice
from p2pftl.data.dicom.kernels import UNKNOWN_KERNEL
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.kernel_table import BuiltInKernel, Gain, Kernel
from p2pftl.data.slice_geometry import Image
from p2pftl.data.stored_scan import StoredScan
from p2pftl.hospital.simulator import fit
from p2pftl.scanner.synthetic.acquisition import compute_mtf
from p2pftl.scanner.synthetic.kernel_conversion import (
    FREQUENCIES,
    Spacing,
    measure_gain,
    tabulate_gain,
)
from p2pftl.scanner.synthetic.rescan import Rescan
from p2pftl.scenario.checks import check_kernel_names

MAX_POSITIONS = 16
MAX_ERROR_SHARE = 0.5  # of the difference between the kernels, which a usable filter may leave
SMALL_ERROR_HU = 2.0  # is usable too, because similar kernels differ by little more than rounding
BODY_HU = -400
_SAME_SCAN = (
    "reconstruct one scan with two kernels, and keep the thickness, positions and field of view"
)


@dataclass(frozen=True)
class Conversion:
    """The filter from one kernel to another.

    Attributes:
        difference: RMS difference in HU between the two real reconstructions, inside the body
        error: the same after the conversion, or None if its gain is too high to be applied
    """

    old: str
    new: str
    gain: Gain
    difference: float
    error: float | None

    @property
    def is_usable(self) -> bool:
        limit = max(MAX_ERROR_SHARE * self.difference, SMALL_ERROR_HU)
        return self.error is not None and self.error <= limit


@dataclass(frozen=True)
class KernelPairFit:
    """Two kernels for a scenario, and how well their filters work.

    Attributes:
        positions: number of slice positions that were used. If there are several, the errors come
            from a fit to one half of them that is tested on the other half.
    """

    kernels: Mapping[str, Kernel]
    conversions: tuple[Conversion, Conversion]
    positions: int


def fit_kernel_pair(places: Sequence[Path]) -> KernelPairFit:
    """Fit the filters between the two kernels of the DICOM slices in files or folders.

    Raises:
        DataError: E338 unless the slices are two reconstructions of one scan; E3xx for bad files
    """
    matched = _match_slices(_list_slices(places))
    headers = [entry.header for entry in matched[0]]
    spacing = headers[0].scan.spacing
    assert spacing is not None
    images = {
        _name_kernel(header): [_read_slice(pair[side]) for pair in matched]
        for side, header in enumerate(headers)
    }
    soft, sharp = sorted(images, key=lambda name: float(np.abs(np.diff(images[name])).mean()))
    softening = _fit_conversion(sharp, soft, images, spacing)
    if not softening.is_usable:
        problem = (
            "no filter turns one series into the other: they are different scans, or the"
            " reconstruction is not linear"
        )
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=_SAME_SCAN)
    sharpening = _fit_conversion(soft, sharp, images, spacing)
    groups = {_name_kernel(h): h.kernel_group for h in headers if h.kernel_group != "unknown"}
    softer = Kernel(groups.get(soft, "standard"), gain_from={sharp: softening.gain})
    sharper = _build_sharper_kernel(groups.get(sharp, "lung"), softer, sharpening)
    return KernelPairFit({soft: softer, sharp: sharper}, (softening, sharpening), len(matched))


def measure_body_error(image: Image, real: Image) -> float:
    """Return the RMS difference in HU between two slices, inside the body that `real` shows."""
    body = ndimage.binary_fill_holes(ndimage.gaussian_filter(real, 4) > BODY_HU)
    squares = (image - real) ** 2
    return float(np.sqrt(np.mean(squares[body] if body.any() else squares)))


def _list_slices(places: Sequence[Path]) -> list[ListedSlice]:
    """Read the headers of all CT slices, including those of phantoms."""
    reader = FolderReader()
    slices = []
    for place in places:
        files = [ListedFile(place, str(place))]
        if is_folder(place):
            files = reader.list_dicom_files(str(place), None)
        for file in files:
            with reader.notes.skip_on_error("files", file=file.path):
                headers = HeaderDecoder().decode(file).facts
                slices += [ListedSlice(file, header, None, ()) for header in headers]
    reader.notes.raise_collected_errors()
    return slices


def _match_slices(slices: Sequence[ListedSlice]) -> list[tuple[ListedSlice, ListedSlice]]:
    """Return evenly spread pairs of slices that differ only in their kernel, from one scan."""
    names = sorted({_name_kernel(entry.header) for entry in slices})
    if len(names) != 2:
        problem = f"the fit needs slices with exactly 2 kernels, but found {len(names)}"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix="give the folders of the two series")
    scans: dict[object, dict[object, dict[str, ListedSlice]]] = defaultdict(dict)
    for entry in slices:
        header = entry.header
        if header.corner and header.spacing:
            scan = header.patient, header.rows, header.columns, header.spacing, header.thickness
            corner = tuple(round(mm, 1) for mm in header.corner)
            scans[scan].setdefault(corner, {})[_name_kernel(header)] = entry
    candidates = (
        [(both[names[0]], both[names[1]]) for both in corners.values() if len(both) == 2]
        for corners in scans.values()
    )
    pairs = max(candidates, key=len, default=[])
    if not pairs:
        problem = "the two kernels have no slice with the same patient, position and geometry"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=_SAME_SCAN)
    pairs.sort(key=lambda pair: pair[0].header.position or 0.0)
    return pairs[:: -(-len(pairs) // MAX_POSITIONS)]


def _name_kernel(header: SliceHeader) -> str:
    """Return a name for a scenario that also identifies the kernel in other headers."""
    if header.kernel != UNKNOWN_KERNEL:
        return header.kernel
    name = header.kernel_text.replace(" ", "").upper()
    if [*check_kernel_names([name])]:
        problem = "ConvolutionKernel (0018,1210) is missing, or is not a usable name"
        fix = "export the series with their kernel names: 1 to 16 letters, digits and _+-"
        raise DataError(codes.UNKNOWN_PHANTOM, problem, fix=fix)
    return name


def _read_slice(entry: ListedSlice) -> Image:
    with open_slices(entry.file.path, entry.file.where) as (_, data):
        return read_hounsfield(entry.header, data, entry.file.where)[0]


def _fit_conversion(
    old: str, new: str, images: Mapping[str, Sequence[Image]], spacing: Spacing
) -> Conversion:
    pairs = [*zip(images[old], images[new], strict=True)]
    half = len(pairs) // 2
    tested = pairs[half:]
    gain = measure_gain(pairs, spacing)
    scan = StoredScan(spacing, (old,))

    def build_rescan(points: Gain) -> Rescan:
        kernel = Kernel("standard")
        return Rescan(new, kernels={old: kernel, new: replace(kernel, gain_from={old: points})})

    trial = build_rescan(measure_gain(pairs[:half] or pairs, spacing))
    difference = fmean(measure_body_error(image, real) for image, real in tested)
    try:
        build_rescan(gain).check(scan)
        error = fmean(measure_body_error(trial.apply(image, scan), real) for image, real in tested)
    except ScenarioError:
        return Conversion(old, new, gain, difference, None)
    return Conversion(old, new, gain, difference, error)


def _build_sharper_kernel(group: BuiltInKernel, softer: Kernel, sharpening: Conversion) -> Kernel:
    """Build the sharper kernel, with an MTF so that synthetic images show the difference too."""
    if not sharpening.is_usable:
        return Kernel(group)
    mtf = compute_mtf(softer.group, FREQUENCIES) * tabulate_gain(sharpening.gain)
    kernel = fit.build_kernel(group, np.interp(fit.FREQUENCIES, FREQUENCIES, mtf))
    return replace(kernel, gain_from={sharpening.old: sharpening.gain})
