"""Fit each real pair of kernels on five positions, and test it on the other five."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pydicom
from matplotlib.figure import Figure
from scipy import ndimage

from p2pftl.core.intervals import Floats
from p2pftl.data.dicom.pixels import read_hounsfield
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.data.slice_geometry import Image
from p2pftl.data.stored_scan import StoredScan
from p2pftl.experiments.inference import prediction
from p2pftl.experiments.inference.series import OUTPUTS
from p2pftl.experiments.inference.trained_model import TrainedModel, load_model
from p2pftl.experiments.validation.what_if import WhatIfOptions, run_what_if
from p2pftl.hospital.simulator.kernel_pair import BODY_HU, fit_kernel_pair, measure_body_error
from p2pftl.scanner.synthetic.rescan import Rescan
from studies.measure import run_variant
from studies.study import Results

PAIRS = {"Philips": ("L", "B"), "Siemens": ("B70f", "B40f")}
FITTED = 5  # positions
PATCHES = 32  # at most, per slice
HALF = 32  # half the side of a patch in pixels
REGION = 17  # side in pixels of the regions in which noise is measured
SHOWN = np.s_[170:350, 90:270]


def measure(scenarios: Path, out: Path) -> Results:
    data = scenarios.parent / "data" / "dicom_ct"
    run_variant(scenarios / "nodules.yaml", "gossip_lda", 1, out / "model")
    model = load_model(out / "model/models/ct-01.safetensors", False)
    conversions = {}
    shown = {}
    noise = {}
    for vendor, names in PAIRS.items():
        files = {name: sorted(data.glob(f"*kernel-{name}/*.dcm")) for name in names}
        kernels = fit_kernel_pair([f for own in files.values() for f in own[:FITTED]]).kernels
        tested = {name: [*map(read_slice, files[name][FITTED:])] for name in names}
        centres = [find_spots(hu) for hu, _ in tested[names[1]]]
        for name in names:
            write_patches(files[name][FITTED:], centres, out / name)
            noise[f"{vendor} {name}"] = measure_noise_rise(files[name])
        real = {name: score_patches(model, out / name) for name in names}
        for old, new in (names, names[::-1]):
            change = Rescan(new, kernels=kernels)
            slices = [
                (hu, change.apply(hu, scan), aim)
                for (hu, scan), (aim, _) in zip(tested[old], tested[new], strict=True)
            ]
            title = f"{vendor} {old} to {new}"
            shown[title] = slices[len(slices) // 2]
            conversions[title] = {
                "difference": fmean(measure_body_error(hu, aim) for hu, _, aim in slices),
                "error": fmean(measure_body_error(hu, aim) for _, hu, aim in slices),
                **compare_decisions(model, out / old, change, real[old], real[new]),
            }
    for vendor in ("GE", "Toshiba"):
        noise[vendor] = measure_noise_rise(sorted(data.glob(f"{vendor.lower()}_*/*.dcm")))
    draw_slices(shown, out / "rescan-slices.png")
    return {"kernels": conversions, "dose": noise}


def read_slice(file: Path) -> tuple[Image, StoredScan]:
    with open_slices(file, file.name) as ((header,), data):
        return read_hounsfield(header, data, file.name)[0], header.scan


def find_spots(hu: Image) -> list[tuple[int, int]]:
    """Return the centres of the brightest blobs in the lungs. Most are vessels."""
    around = ndimage.gaussian_filter(hu, 8)
    body = ndimage.binary_fill_holes(ndimage.gaussian_filter(hu, 4) > BODY_HU)
    is_lung = (around < -500) & ndimage.binary_erosion(body, iterations=10)
    blobs = np.where(is_lung, ndimage.gaussian_filter(hu, 2) - around, 0)
    is_peak = (blobs == ndimage.maximum_filter(blobs, 15)) & (blobs > 20)
    peaks = np.argwhere(is_peak[HALF:-HALF, HALF:-HALF]) + HALF
    return sorted(((row, column) for row, column in peaks.tolist()), key=lambda at: -blobs[at])[
        :PATCHES
    ]


def write_patches(
    files: Sequence[Path], centres: Sequence[Sequence[tuple[int, int]]], folder: Path
) -> None:
    """Write patches of the size of the model's nodules, with the headers of their slices."""
    folder.mkdir(exist_ok=True)
    for position, (file, own) in enumerate(zip(files, centres, strict=True)):
        data = pydicom.dcmread(file)
        stored = data.pixel_array
        for number, (row, column) in enumerate(own):
            patch = stored[row - HALF : row + HALF, column - HALF : column + HALF]
            data.set_pixel_data(patch, "MONOCHROME2", data.BitsStored)
            data.save_as(folder / f"{position}-{number:02d}.dcm")


def score_patches(model: TrainedModel, folder: Path, change: Rescan | None = None) -> Floats:
    """Return each patch's log odds of malignancy, relative to the model's threshold."""
    images = prediction.choose_preprocessing(model, [folder])
    batches = prediction.read_input_batches([folder], images, "image", [], change)
    rows = [row for _, cohort in batches for row in prediction.predict_cohort(model, cohort)]
    odds = np.array([row[OUTPUTS][1] - row[OUTPUTS][0] for row in rows])
    return np.asarray(odds - np.log(model.threshold / (1 - model.threshold)))


def compare_decisions(
    model: TrainedModel, folder: Path, change: Rescan, before: Floats, after: Floats
) -> dict[str, Any]:
    """Compare what-if on the patches in `folder` with the scores of two real reconstructions."""
    options = WhatIfOptions(kernel=[str(change.kernel)], kernels=change.kernels)
    predicted = score_patches(model, folder, change) - before
    return {
        "real_flips": float(np.mean(before * after < 0)),
        "predicted_flips": run_what_if(model, folder, options).outcomes[0].flips[0],
        "correlation": float(np.corrcoef(after - before, predicted)[0, 1]),
        "real_shifts": (after - before).round(2).tolist(),
        "predicted_shifts": predicted.round(2).tolist(),
    }


def measure_noise_rise(files: Sequence[Path]) -> dict[str, Any]:
    """Return the factor by which a quarter of the dose raises the noise in uniform soft tissue."""
    ratios = []
    for hu, scan in map(read_slice, files):
        smooth = ndimage.gaussian_filter(hu, 2.5)
        is_tissue = np.abs(smooth - 50) < 250
        structure = _measure_local_sd(smooth)
        is_uniform = is_tissue & (structure < np.quantile(structure[is_tissue], 0.03))
        low = Rescan(dose=0.25).apply(hu, scan)
        after, before = (_measure_local_sd(image)[is_uniform] for image in (low, hu))
        ratios.append(np.median(after / before))
    return {"slices": len(files), "ratios": np.quantile(ratios, [0, 0.5, 1]).tolist()}


def _measure_local_sd(image: Image) -> Floats:
    mean, square = (ndimage.uniform_filter(image.astype(float) ** k, REGION) for k in (1, 2))
    return np.asarray(np.sqrt(np.maximum(square - mean**2, 0)))


def draw_slices(shown: Mapping[str, Sequence[Image]], file: Path) -> None:
    """Draw a detail of the stored, the rescanned and the real slice of each conversion."""
    figure = Figure((8, 6.2), layout="constrained")
    grid = figure.subplots(3, len(shown), subplot_kw={"xticks": [], "yticks": []})
    for column, (title, images) in zip(grid.T, shown.items(), strict=True):
        column[0].set_title(title, size=9)
        for axes, image in zip(column, images, strict=True):
            axes.imshow(image[SHOWN], cmap="gray", vmin=-1100, vmax=400, interpolation="nearest")
    for axes, label in zip(grid[:, 0], ("stored", "rescanned", "real new kernel"), strict=True):
        axes.set_ylabel(label, size=9)
    figure.savefig(file, dpi=100)
