"""Write the manifests and partition tables of the study, and the images of its new scanner."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
from PIL import Image
from scipy import fft, ndimage

from p2pftl.core.intervals import Floats
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.whole_study import list_whole_study
from studies.tables import Row, read_manifest, write_table

SHARP_KERNELS = ("BONE", "LUNG", "D", "B45f", "B50f", "B70f")
KEPT_SHARE = 0.1  # of the nodules that contradict the confounding
MANIFEST = ("file", "label", "patient", "scanner")
SLICE_SIZE = 224
PIXEL_MM = 1.4  # nominal, like the window, since the pictures declare neither
GREY_PER_HU = 255 / 1400
PHILIPS_L_OVER_B = (1, 1.38, 2.45, 4.31, 7.08, 10.78, 15.24)  # at 0, 0.1, ... per mm


def list_nodules(data: Path) -> list[Row]:
    """Return the nodules whose kernel is known, with the name of their twin as `scanner`."""
    rows = [row for row in read_manifest(data / "lidc_nodules") if row["kernel"]]
    for row in rows:
        row["scanner"] = row["site"] + ("-sharp" if row["kernel"] in SHARP_KERNELS else "-soft")
    # A patient with two scans can belong to only one twin.
    twin_of = {row["patient"]: row["scanner"] for row in rows}
    return [row for row in rows if row["scanner"] == twin_of[row["patient"]]]


def deal_patients(rows: Sequence[Row], count: int) -> dict[str, int]:
    """Deal the patients to `count` groups, evenly by scanner and label."""
    strata = {row["patient"]: (row.get("scanner", ""), row["label"]) for row in rows}
    shuffled = make_generator(0, "deal").permutation(sorted(strata)).tolist()
    return {name: k % count for k, name in enumerate(sorted(shuffled, key=strata.__getitem__))}


def write_folds(
    rows: Sequence[Row], folder: Path, folds: int, *, is_confounded: bool
) -> list[Path]:
    """Write a partition table for each fold. Confounding removes nodules from training only."""
    fold_of = deal_patients(rows, folds)
    training = []
    for row, draw in zip(rows, make_generator(0, "confound").random(len(rows)), strict=True):
        contradicts = (row["kernel"] in SHARP_KERNELS) != (row["label"] == "malignant")
        training.append(
            "unused" if is_confounded and contradicts and draw > KEPT_SHARE else "train"
        )
    tables = []
    for fold in range(folds):
        lines = [
            row | {"split": "test" if fold_of[row["patient"]] == fold else split}
            for row, split in zip(rows, training, strict=True)
        ]
        tables.append(_write_partition(lines, folder / f"fold-{fold + 1}.csv"))
    return tables


def write_slices(data: Path, out: Path) -> Path:
    """Write slices of which half the patients are tested on a new scanner; return the partition."""
    catalogue = list_whole_study(Images(str(data / "sars_cov2_ct"), block=8), {}, 0)
    rows = [
        {"file": f"{k:04}.png", "label": catalogue.classes[one.label], "patient": one.patient}
        for k, one in enumerate(catalogue.samples)
    ]
    group_of = deal_patients(rows, 6)
    (out / "new-scanner").mkdir(exist_ok=True)
    for row, sample in zip(rows, catalogue.samples, strict=True):
        twin, is_tested = divmod(group_of[row["patient"]], 2)
        row.update(scanner=f"ct-0{twin + 1}", split="test" if is_tested else "train")
        with Image.open(sample.file) as file:
            picture = file.convert("L").resize((SLICE_SIZE, SLICE_SIZE), Image.Resampling.BILINEAR)
        if is_tested:
            grey = _apply_new_scanner(np.asarray(picture, float), make_generator(0, row["file"]))
            picture = Image.fromarray(grey.round().clip(0, 255).astype(np.uint8))
        picture.save(out / "new-scanner" / row["file"])
    write_table(out / "slices.csv", MANIFEST, rows)
    return _write_partition(rows, out / "slices" / "halves.csv")


def _write_partition(rows: Sequence[Row], file: Path) -> Path:
    file.parent.mkdir(exist_ok=True)
    lines = (row | {"file": Path(row["file"]).name, "twin": row["scanner"]} for row in rows)
    write_table(file, ("file", "twin", "split"), lines)
    return file.resolve()


def _apply_new_scanner(grey: Floats, generator: np.random.Generator) -> Floats:
    """Denoise, sharpen by the root of a real kernel's gain, and add 25 HU of noise and 20 HU."""
    median = ndimage.median_filter(grey, footprint=ndimage.generate_binary_structure(2, 1))
    line = np.arange(SLICE_SIZE) / (2 * SLICE_SIZE * PIXEL_MM)
    frequency = np.hypot(line[:, None], line)
    gain = np.interp(frequency, np.arange(len(PHILIPS_L_OVER_B)) / 10, PHILIPS_L_OVER_B) ** 0.5
    sharpened = fft.idctn(fft.dctn((grey + median) / 2) * gain)
    power = frequency * np.exp(-2 * (np.pi * 0.7 * frequency) ** 2)
    noise = fft.idctn(generator.standard_normal(grey.shape) * np.sqrt(power), norm="ortho")
    return np.asarray(sharpened + GREY_PER_HU * (25 * noise / noise.std() + 20))
