"""Fit the embedding projection for private `gossip_lda` on public images, or load it.

The projection is not protected by noise, so it must not depend on any patient of the run. If
`privacy.public` is not set, crops of synthetic CT serve as the public images.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import numpy as np
import safetensors.numpy
from safetensors import SafetensorError

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.archives import is_folder, list_files_and_zip_members
from p2pftl.data.cache.decode_cache import ListedFile
from p2pftl.data.cohort import Cohort, DataSource, Shard
from p2pftl.data.colour import repeat_as_rgb
from p2pftl.data.columns import Columns
from p2pftl.data.dicom.decoders import SliceDecoder
from p2pftl.data.dicom.folder import FolderReader
from p2pftl.data.files import describe_file_by_position, resize_to_square
from p2pftl.data.findings import WarningCollector
from p2pftl.data.sources.images import Images, select_images
from p2pftl.learning.lda.projection import Projection, count_projected_dims, fit_projection
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT

KEY = "privacy.public"
MIN_IMAGES = 200
MAX_IMAGES = 2000
SYNTHETIC = SyntheticCT(task="lesion_type", patients=24, slices=4, size=256)
CROPS_PER_SLICE = 10
SMALLEST_CROP = 1 / 12  # fraction of a slice's width, roughly the patch around a nodule


def check_public_path(public: str) -> None:
    """Raise E301 unless `privacy.public` is a non-empty folder or a saved projection."""
    if public.endswith(".safetensors"):
        kind = "file"
        exists = os.path.isfile(public)
    else:
        kind = "folder"
        exists = is_folder(Path(public))
    if not exists:
        fix = (
            "correct the path (a relative one is looked up beside the scenario file, then in the"
            " working folder), or leave it out to use synthetic CT"
        )
        raise DataError(codes.DATA_NOT_FOUND, f"{public} is not a {kind}", where=KEY, fix=fix)
    if kind == "folder" and not list_files_and_zip_members(public, KEY):
        raise _make_no_images_error(public)


def _make_no_images_error(folder: str) -> DataError:
    problem = f"{folder} contains neither images nor DICOM files"
    fix = "name a folder of PNG, JPEG or DICOM files, or remove the key to use synthetic CT"
    return DataError(codes.DATA_NOT_FOUND, problem, where=KEY, fix=fix)


def read_public_images(folder: str | None, source: DataSource, private: Collection[str]) -> Cohort:
    """Read up to `MAX_IMAGES` public images, preprocessed like the images of `source`.

    Args:
        folder: the folder to read, or None to use crops of synthetic CT
        private: the files of the run's patients

    Raises:
        DataError: E304 for too few images, E306 if a file is also in `private`, E3xx if a file
            cannot be read
    """
    cohort = _read_folder(folder, source, private) if folder else _crop_synthetic(source.size)
    if source.has_ct_window:
        cohort = replace(cohort, window=vars(source)["window"])
    if source.reads_colour and not cohort.is_colour:
        cohort = replace(cohort, pixels=repeat_as_rgb(cohort.pixels), is_colour=True)
    if slices := source.volume_slices:
        cohort = replace(cohort, pixels=cohort.pixels[:, None].repeat(slices, 1))
    return cohort


def compute_projection(task: TaskPolicy, data: DataShape, seed: int, public: Cohort) -> Projection:
    """Fit a projection to the initial network's embeddings of public images. Imports torch.

    Raises:
        DataError: E304 if the network gives all public images the same embedding
    """
    from p2pftl.learning.distillation.losses import compute_embeddings
    from p2pftl.learning.feature_cache import CachedFeatures
    from p2pftl.learning.tasks.network_learner import NO_CACHE

    network = task.build_inference_network(data, seed)
    assert network is not None
    if inputs := Columns(data.model.covariates).list_input_names():
        public = replace(public, covariates=np.zeros((len(public), len(inputs)), np.float32))
    embeddings = compute_embeddings(CachedFeatures(network, NO_CACHE), network.to_vector(), public)
    if not (np.isfinite(embeddings).all() and np.ptp(embeddings, axis=0).any()):
        problem = "the network gives the public images identical or non-finite embeddings"
        fix = "use varied images"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where=KEY, fix=fix)
    return fit_projection(embeddings[:, : -len(inputs) or None], inputs)


def read_projection(file: str, width: int) -> Projection:
    """Load a saved projection, and check that it fits embeddings of the given width.

    Raises:
        DataError: E127 if the file does not contain such a projection
    """
    shapes = {"mean": (width,), "matrix": (width, count_projected_dims(width))}
    try:
        parts = safetensors.numpy.load_file(file)
    except (OSError, TypeError, SafetensorError):
        parts = {}
    if {name: part.shape for name, part in parts.items()} != shapes or not all(
        np.isfinite(part).all() for part in parts.values()
    ):
        problem = f"the file does not contain a projection for embeddings of width {width}"
        raise DataError(codes.INVALID_WEIGHTS, problem, where=KEY, fix="name a folder of images")
    return Projection(**{name: part.astype(np.float64) for name, part in parts.items()})


def _read_folder(folder: str, source: DataSource, private: Collection[str]) -> Cohort:
    found = list_files_and_zip_members(Path(folder))
    if common := len({str(file.resolve()) for file in found}.intersection(private)):
        problem = (
            f"{common} files in the public folder belong to the run's patients, and no noise would"
            " protect them"
        )
        raise DataError(codes.PATIENT_IDENTITY, problem, where=KEY, fix="use other people's images")
    if pictures := select_images(found, folder, WarningCollector()):
        cohort = _read_pictures(pictures, folder, source)
    else:
        cohort = _read_slices(folder, source.size)
    if len(cohort) < MIN_IMAGES:
        problem = f"the public folder has {len(cohort)} usable images, but needs {MIN_IMAGES}"
        fix = "add images (500 or more are best), or remove the key to use synthetic CT"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where=KEY, fix=fix)
    return cohort


def _read_pictures(files: list[Path], folder: str, source: DataSource) -> Cohort:
    is_colour = source.reads_colour
    reader = source if isinstance(source, Images) else Images(size=source.size, colour=is_colour)
    listed = [
        ListedFile(files[row], describe_file_by_position(folder, row + 1, len(files)))
        for row in _spread_rows(len(files))
    ]
    pixels = np.array(reader.read_files(listed)[0])
    return Cohort(pixels, np.zeros(len(listed), np.int64), "grey", is_colour=is_colour)


def _read_slices(folder: str, size: int) -> Cohort:
    reader = FolderReader("skip", False)
    slices = []
    try:
        files = reader.list_dicom_files(folder, None)
    except DataError as error:
        if error.code != codes.DATA_NOT_FOUND:
            raise
        raise _make_no_images_error(folder) from None
    entries = list(reader.read_headers(files))
    for entry in (entries[row] for row in _spread_rows(len(entries))):
        with reader.notes.skip_on_error("slices"):
            slices.append(SliceDecoder(size).decode(entry.file).arrays["hu"][entry.header.frame])
    pixels = np.array(slices, np.int16).reshape(-1, size, size)
    return Cohort(pixels, np.zeros(len(slices), np.int64), "HU")


def _spread_rows(count: int) -> list[int]:
    return [count * row // min(count, MAX_IMAGES) for row in range(min(count, MAX_IMAGES))]


def _crop_synthetic(size: int) -> Cohort:
    """Return square crops from near the centre of synthetic slices, the same in every run."""
    scanners = {"public": AcquisitionSettings()}
    shards = {"public": Shard(SYNTHETIC.list_samples(scanners, 0).samples, (), ())}
    samples = SYNTHETIC.prepare(shards, scanners, 0, lambda done, total: None)["public"].train
    generator = make_generator(0, "public crops")
    whole = SYNTHETIC.size
    crops = []
    for image in SYNTHETIC.read(samples).pixels.repeat(CROPS_PER_SLICE, 0):
        side = round(whole * SMALLEST_CROP ** generator.random())
        top, left = np.rint((whole - side) * generator.uniform(0.25, 0.75, 2)).astype(int)
        crop = image[top : top + side, left : left + side].astype(np.float32)
        crops.append(np.rint(resize_to_square(crop, size)).astype(np.int16))
    return Cohort(np.stack(crops), np.zeros(len(crops), np.int64), "HU", SYNTHETIC.window)
