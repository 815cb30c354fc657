"""Read public images, for `fedmd` and for the embedding projection of private `gossip_lda`.

Every twin holds these images, and the projection is not protected by noise. They must therefore
show no patient of the run. If no folder is named, crops of synthetic CT serve as the public images.
"""

import hashlib
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError, relocate_errors
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.archives import is_folder, list_files_and_zip_members
from p2pftl.data.cache.decode_cache import DecodeCache, ListedFile
from p2pftl.data.cohort import Catalogue, Cohort, DataSource, SampleIdentity, Shard
from p2pftl.data.colour import repeat_as_rgb
from p2pftl.data.columns import Columns
from p2pftl.data.datasets.source import UserDatasets
from p2pftl.data.dicom.decoders import SliceDecoder
from p2pftl.data.dicom.folder import FolderReader, ListedSlice
from p2pftl.data.dicom.patient_ids import identify_patient_alone
from p2pftl.data.files import describe_file_by_position, resize_to_square, translate_os_error
from p2pftl.data.findings import WarningCollector
from p2pftl.data.image_file import ImageMetadata, PictureDecoder
from p2pftl.data.near_copies import find_near_copies
from p2pftl.data.path_names import is_image
from p2pftl.data.patients import FINGERPRINT_BYTES, make_sample_identity
from p2pftl.data.sources.images import Images, select_images
from p2pftl.learning.lda.projection import Projection, count_projected_dims, fit_projection
from p2pftl.learning.tasks.interfaces import DataShape, TaskPolicy
from p2pftl.policies.knowledge.predictions import PublicPredictions
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT

KEY = "privacy.public"
MIN_IMAGES = 200
MAX_IMAGES = 2000
MAX_NEAR_COPY_SHARE = 0.05  # of the public images; a few may resemble a patient's by chance
SYNTHETIC = SyntheticCT(task="lesion_type", patients=24, slices=4, size=256)
CROPS_PER_SLICE = 10
SMALLEST_CROP = 1 / 12  # fraction of a slice's width, roughly the patch around a nodule


def check_public_path(public: str) -> None:
    """Raise E301 unless `privacy.public` is a non-empty folder or a saved projection."""
    if not public.endswith(".safetensors"):
        _check_public_folder(public)
    elif not os.path.isfile(public):
        raise _make_not_found_error(public, "file")


def _check_public_folder(folder: str) -> None:
    if not is_folder(Path(folder)):
        raise _make_not_found_error(folder, "folder")
    if not list_files_and_zip_members(folder, KEY):
        raise _make_no_images_error(folder)


def _make_not_found_error(path: str, kind: str) -> DataError:
    fix = (
        "correct the path (a relative one is looked up beside the scenario file, then in the"
        " working folder), or leave it out to use synthetic CT"
    )
    return DataError(codes.DATA_NOT_FOUND, f"{path} is not a {kind}", where=KEY, fix=fix)


def _make_no_images_error(folder: str) -> DataError:
    problem = f"{folder} contains neither images nor DICOM files"
    fix = "name a folder of PNG, JPEG or DICOM files, or remove the key to use synthetic CT"
    return DataError(codes.DATA_NOT_FOUND, problem, where=KEY, fix=fix)


def read_public_images(folder: str | None, source: DataSource) -> Cohort:
    """Read up to `MAX_IMAGES` public images, preprocessed like the images of `source`.

    Args:
        folder: the folder to read, or None to use crops of synthetic CT

    Raises:
        DataError: E304 for too few images, E3xx if a file cannot be read
    """
    cohort = _read_folder(folder, source) if folder else _crop_synthetic(source.size)
    if source.has_ct_window and not source.is_normalised:
        cohort = replace(cohort, window=vars(source)["window"])
    if source.reads_colour and not cohort.is_colour:
        cohort = replace(cohort, pixels=repeat_as_rgb(cohort.pixels), is_colour=True)
    if slices := source.volume_slices:
        cohort = replace(cohort, pixels=cohort.pixels[:, None].repeat(slices, 1))
    return cohort


def read_distillation_images(policy: PublicPredictions, source: DataSource) -> Cohort:
    """Read the public images that twins predict. See `read_public_images` for the errors."""
    if isinstance(source, UserDatasets):
        cohort = source.read_public_items()
    else:
        cohort = read_public_images(policy.public, source)
    return cohort.select(_spread_rows(len(cohort), policy.images))


def fit_to_public_images(
    policy: PublicPredictions, source: DataSource, catalogue: Catalogue
) -> PublicPredictions:
    """Check the public images of a policy, and return it with their number and origin.

    Raises:
        DataError: E306 if they show patients of the run, E3xx if they cannot be read
    """
    with relocate_errors(lambda where: where.replace(KEY, "knowledge.public")):
        if policy.public:
            _check_public_folder(policy.public)
        images = read_distillation_images(policy, source)
        if policy.public:
            check_images_are_public(images.identities, identify_samples(catalogue))
        place = f"the folder {Path(policy.public).name}" if policy.public else "synthetic CT"
        if isinstance(source, UserDatasets):
            refuse_public_patients(source.count_public_copies())
            place = "your public dataset"
    checksum = hashlib.sha256(images.images().tobytes()).hexdigest()[:8]
    origin = f"{len(images):,} of {place}, checksum {checksum}"
    return replace(policy, shape=(len(images), len(catalogue.classes)), origin=origin)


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
    projection = read_projection_file(file)
    parts = projection.mean, projection.matrix
    shapes = [(width,), (width, count_projected_dims(width))]
    if [part.shape for part in parts] != shapes or not all(
        np.isfinite(part).all() for part in parts
    ):
        problem = f"the file does not contain a projection for embeddings of width {width}"
        raise DataError(codes.INVALID_WEIGHTS, problem, where=KEY, fix="name a folder of images")
    return projection


def read_projection_file(file: str) -> Projection:
    """Load a saved projection of any width, or raise E127 or E3xx."""
    try:
        return Projection.from_bytes(Path(file).read_bytes())
    except OSError as error:
        raise translate_os_error(error, KEY) from None


def record_origin(projection: Projection, folder: str | None, public: Cohort) -> Projection:
    """Return the projection with the description and the fingerprints of its public images."""
    origin = "synthetic CT"
    if folder:
        origin = f"{len(public):,} images from the folder {Path(folder).absolute().name}"
    fingerprints = sorted({image for one in public.identities for image in one.images})
    return replace(projection, origin=origin, fingerprints=tuple(fingerprints))


def list_public_identities(projection: Projection) -> list[SampleIdentity]:
    """Return what a projection records of its images, for `check_images_are_public`."""
    return [SampleIdentity((), (image,)) for image in projection.fingerprints]


def identify_samples(catalogue: Catalogue) -> Sequence[SampleIdentity]:
    """Identify the images of a run, from their files if a custom data source does not."""
    if catalogue.identities or catalogue.synthetic:
        return catalogue.identities
    return identify_files(sorted({Path(sample.file) for sample in catalogue.samples}))


def identify_files(paths: Sequence[Path]) -> list[SampleIdentity]:
    """Identify the pictures and CT slices among some files, whatever their labels are."""
    size = 16  # fingerprints and signatures do not depend on it
    pictures = [ListedFile(path, KEY) for path in paths if is_image(path)]
    results = DecodeCache().decode_and_index(PictureDecoder(size), pictures)
    identities = [_identify_picture(one) for one in results if isinstance(one, ImageMetadata)]
    reader = FolderReader("skip", assume_hu=True)
    slices = reader.read_headers([ListedFile(path, KEY) for path in paths if not is_image(path)])
    return [*identities, *map(_identify_slice, reader.check_pixels(slices, size))]


def check_images_are_public(
    public: Sequence[SampleIdentity], patients: Sequence[SampleIdentity]
) -> None:
    """Raise E306 if public images have the pixels or PatientID of patients, or are near copies."""
    marks = {mark for one in patients for mark in (*one.patient, *one.images)}
    count = sum(not marks.isdisjoint((*one.patient, *one.images)) for one in public)
    if not count and (near := _count_near_copies(public, patients)) > MAX_NEAR_COPY_SHARE * len(
        public
    ):
        count = near
    refuse_public_patients(count)


def refuse_public_patients(count: int) -> None:
    """Raise E306 unless the `count` of public images that show patients is 0."""
    if count:
        problem = f"{count:,} of the public images show your own patients, without any protection"
        fix = "the scenario must name other people's images, or none to use synthetic CT"
        raise DataError(codes.PATIENT_IDENTITY, problem, where=KEY, fix=fix)


def _count_near_copies(public: Sequence[SampleIdentity], patients: Sequence[SampleIdentity]) -> int:
    first, second = (
        [one.signature for one in side if one.signature] for side in (public, patients)
    )
    if not (first and second):
        return 0
    sides = np.repeat(np.arange(2), (len(first), len(second)))
    return len(np.unique(find_near_copies(first + second, sides).pairs.min(axis=1)))


def _identify_picture(facts: ImageMetadata) -> SampleIdentity:
    images = (facts.grey_fingerprint,) if any(facts.signature) else ()  # blank ones are common
    return SampleIdentity((), images, signature=facts.signature)


def _identify_slice(entry: ListedSlice) -> SampleIdentity:
    # The fingerprint of a slice without detail is longer, and includes its UID and PatientID.
    images = [entry.fingerprint] if len(entry.fingerprint) == FINGERPRINT_BYTES else []
    identity = make_sample_identity([identify_patient_alone(entry.header)], images)
    return replace(identity, signature=entry.signature)


def _read_folder(folder: str, source: DataSource) -> Cohort:
    found = list_files_and_zip_members(Path(folder))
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
    pixels, facts = reader.read_files(listed)
    identities = tuple(map(_identify_picture, facts))
    return Cohort(
        np.array(pixels),
        np.zeros(len(listed), np.int64),
        "grey",
        is_colour=is_colour,
        identities=identities,
    )


def _read_slices(folder: str, size: int) -> Cohort:
    reader = FolderReader("skip", False)
    slices = []
    identities = []
    try:
        files = reader.list_dicom_files(folder, None)
    except DataError as error:
        if error.code != codes.DATA_NOT_FOUND:
            raise
        raise _make_no_images_error(folder) from None
    entries = list(reader.read_headers(files))
    for entry in (entries[row] for row in _spread_rows(len(entries))):
        with reader.notes.skip_on_error("slices"):
            decoded = SliceDecoder(size).decode(entry.file)
            if reader.record_decoded_slice(entry, decoded.facts):
                slices.append(decoded.arrays["hu"][entry.header.frame])
                identities.append(_identify_slice(entry))
    pixels = np.array(slices, np.int16).reshape(-1, size, size)
    return Cohort(pixels, np.zeros(len(slices), np.int64), "HU", identities=tuple(identities))


def _spread_rows(count: int, limit: int = MAX_IMAGES) -> list[int]:
    return [count * row // min(count, limit) for row in range(min(count, limit))]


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
