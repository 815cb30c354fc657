"""Samples, shards and pixel arrays, and the interfaces of data sources and patient splits."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import compress
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np
import numpy.typing as npt
from annotated_types import Gt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.plugins.requirements import Component
from p2pftl.core.utils.terminal_text import CONTROL_CHARACTERS
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.bags import BagMembership, Bags, Pooling, Unit, encode_keys_as_integers
from p2pftl.data.cache.decode_cache import DecodeCache
from p2pftl.data.colour import RGB_CHANNELS
from p2pftl.data.columns import NO_COLUMNS, Columns
from p2pftl.data.contrast import REFERENCE_KV
from p2pftl.data.findings import WarningCollector
from p2pftl.data.kernel_table import BuiltInKernel
from p2pftl.data.manifest import list_table_paths
from p2pftl.data.stored_scan import Rescanner, StoredScan

ProgressCallback = Callable[[int, int], None]
"""Called with the number of finished items and their total."""

Window = tuple[float, Annotated[float, Gt(0)]]
"""Centre and width in HU of the intensity range that is passed to the network."""

Group = Literal["patient", "block", "image"]
"""The unit of data that a split always keeps together."""

ImageLocation = tuple[str, int, str]
"""File, frame or row in the file, and part of the archive ("" for other files)."""


@dataclass(frozen=True)
class Sample:
    """The location and label of one image. A sample never leaves its twin's machine.

    Attributes:
        index: frame or row in the file
        patient: local key of the patient; a split never divides a patient
        scanner: acquisition group ("SIEMENS B70f"), or "" if unknown
        split: "train", "val" or "test" if the data source fixes it, else ""
        targets: values of the target columns named in `Catalogue.classes`, with None for an unknown
            value. Empty if the image has a class label.
        kernel: value of the manifest column `kernel`, or ""
        slice_mm: slice thickness as acquired, 0 if unknown
        acquisition: vendor and kernel from the DICOM header, or "". The manifest column `scanner`
            does not override this value.
        place: the image's bag, if labels are given per series, study, patient or folder
        site: value of the manifest column `site`, or ""
        covariates: additional inputs of the head, see `Columns.encode_row`
        subgroups: values of the manifest columns named in `Columns.subgroups`
        rescan: the change of scan settings with which the image is read, or None
    """

    file: str
    index: int
    label: int
    patient: str
    scanner: str = ""
    split: str = ""
    targets: tuple[float | None, ...] = ()
    kernel: str = field(default="", kw_only=True, compare=False, repr=False)
    slice_mm: float = field(default=0.0, kw_only=True, compare=False, repr=False)
    acquisition: str = field(default="", kw_only=True, compare=False)
    place: BagMembership | None = field(default=None, kw_only=True, compare=False)
    site: str = field(default="", kw_only=True, compare=False)
    covariates: tuple[float, ...] = field(default=(), kw_only=True, compare=False, repr=False)
    subgroups: tuple[str, ...] = field(default=(), kw_only=True, compare=False, repr=False)
    rescan: Rescanner | None = field(default=None, kw_only=True, compare=False, repr=False)

    @property
    def class_labels(self) -> tuple[int, ...]:
        """All classes of the image. Only an image with bounding boxes can have several."""
        return (self.label,)

    @property
    def location(self) -> ImageLocation:
        """A key that identifies the image by its file and index, regardless of its label.

        For an .npz archive the key includes the split, because each split counts its rows from 0.
        """
        return self.file, self.index, self.split if self.file.endswith(".npz") else ""


@dataclass(frozen=True)
class SampleIdentity:
    """Hashes that identify a sample even after its folder has grown or moved.

    They never leave the site.

    Attributes:
        patient: hashes of the patient's identifiers, the most reliable first. May be empty.
        images: fingerprint of the image's pixels, or of each slice of a volume
        lacks_patient_id: whether the sample is from a DICOM study that names no patient
        signature: see `compute_signature`, for finding near copies. May be empty.
        given_ids: hashes of the IDs as the table or header gives them, by which an operator
            withdraws the patient
    """

    patient: tuple[bytes, ...]
    images: tuple[bytes, ...]
    lacks_patient_id: bool = False
    signature: bytes = field(default=b"", repr=False, compare=False)
    given_ids: tuple[bytes, ...] = ()


@dataclass(frozen=True)
class Catalogue:
    """All samples of a data source, without pixels, before they are divided among the twins.

    Attributes:
        classes: class names in label order, or names of the samples' targets
        synthetic: True if no real patient was involved
        notes: warnings about the data ("E327 ..."), without names of patients or files
        classes_by_twin: class names of each twin, if the twins have different label sets
        amounts: the names in `classes` whose targets take values other than 0 and 1
        checksum: hash of the pixels, labels and patients, independent of where the files are
            stored, or "" if unknown
        group: meaning of `Sample.patient`: a patient or, if patients are unknown, a block of
            neighbouring images, or a single image with its copies
        has_split_groups: whether a `ManifestRow.split_group` gives several images one key
        identities: identity of each sample. Required only in the catalogue of a live site.
        copy_groups: a key for each sample that its near copies in the same given part share, or
            empty. A simulation makes it the sample's patient.
        fold_groups: the same across the given parts, which folds replace
        input_facts: properties of the files that `predict` needs, stored under `input` in the model
            card
        is_colour: whether the images are to be read as RGB, see `DataSource.colour`
        has_background: whether label 0 only marks the images without a box, and is no class
        slice_shape: median rows and columns of resampled volumes with masks, or empty
        share_with_structures: the fraction of the cases with masks whose mask is not empty
        objection: the reason for which differential privacy refuses this cohort, found by
            comparing its patients, or None. It has no effect on the samples.
        faults: a CSV table that names the files that were left out, or empty
        fault_list: the file to which a simulation has saved `faults`, or None. Only the terminal
            shows this path.

    Raises:
        DataError: E333 if the name of a class or scanner holds control characters
    """

    samples: tuple[Sample, ...]
    classes: tuple[str, ...]
    synthetic: bool
    unit: Literal["HU", "grey"]
    notes: tuple[str, ...] = ()
    classes_by_twin: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    amounts: tuple[str, ...] = ()
    checksum: str = ""
    group: Group = "patient"
    has_split_groups: bool = field(default=False, kw_only=True)
    identities: tuple[SampleIdentity, ...] = field(default=(), repr=False, compare=False)
    copy_groups: tuple[str, ...] = field(default=(), repr=False, compare=False, kw_only=True)
    fold_groups: tuple[str, ...] = field(default=(), repr=False, compare=False, kw_only=True)
    input_facts: Mapping[str, object] = field(default_factory=dict)
    is_colour: bool = False
    faults: bytes = field(default=b"", repr=False, compare=False, kw_only=True)
    fault_list: Path | None = field(default=None, repr=False, compare=False, kw_only=True)
    has_background: bool = field(default=False, kw_only=True)
    slice_shape: tuple[float, ...] = field(default=(), compare=False, kw_only=True)
    share_with_structures: float = field(default=1.0, compare=False, kw_only=True)
    objection: DataError | None = field(default=None, repr=False, compare=False, kw_only=True)

    def __post_init__(self) -> None:
        for name in {*self.classes, *(sample.scanner + sample.site for sample in self.samples)}:
            if CONTROL_CHARACTERS.search(name):  # a name that is not UTF-8 has some, too
                raise DataError(
                    codes.INVALID_LABEL,
                    f"{name}: the name of a class or scanner holds control characters",
                    where="data",
                    fix="rename the folder of the class or scanner",
                )

    @cached_property
    def label_unit(self) -> Unit:
        """The level at which labels are given: image, series, study, patient or folder."""
        return next((sample.place.unit for sample in self.samples if sample.place), "image")

    def name_split_unit(self, *, has_volumes: bool) -> str:
        """Return the noun under which reports count the values of `Sample.patient`.

        The noun is "patient", "block", "image" or "volume".
        """
        if self.group != "image":
            return self.group
        if self.has_split_groups:
            return "block"
        return "volume" if has_volumes else "image"

    def select_samples(self, is_kept: Sequence[bool]) -> Self:
        """Return a catalogue of the marked samples, with their identities and copy groups."""
        return replace(
            self,
            samples=tuple(compress(self.samples, is_kept)),
            identities=tuple(compress(self.identities, is_kept)),
            copy_groups=tuple(compress(self.copy_groups, is_kept)),
            fold_groups=tuple(compress(self.fold_groups, is_kept)),
        )

    def map_identities(self) -> dict[Sample, SampleIdentity]:
        """Map each sample to the hashes that identify it, if the catalogue has such hashes."""
        return dict(zip(self.samples, self.identities, strict=True)) if self.identities else {}


@dataclass(frozen=True)
class Shard:
    """The training, validation and test samples of one twin.

    No patient is in two of these sets, or is assigned to two twins.

    Attributes:
        test: test samples; the same for all twins, except with the data source `domains`
        own_test: the test samples that come from this twin's site
        withdrawn: number of training samples that a live site has removed for withdrawals
    """

    train: tuple[Sample, ...]
    validation: tuple[Sample, ...]
    test: tuple[Sample, ...]
    own_test: tuple[Sample, ...] = ()
    withdrawn: int = field(default=0, kw_only=True)

    def index_test_samples(self) -> dict[Sample, int]:
        """Return the index of each sample in `test`."""
        return {sample: row for row, sample in enumerate(self.test)}

    def find_own_test_rows(self, rows: Mapping[Sample, int]) -> tuple[int, ...]:
        """Return the indices in `test` of the test samples from this twin's site.

        The result is empty if any sample of `own_test` is missing from `test`.

        Args:
            rows: the result of `index_test_samples`, which twins with a common test set share
        """
        return (
            tuple(map(rows.__getitem__, self.own_test)) if rows.keys() >= {*self.own_test} else ()
        )


@dataclass(frozen=True)
class Cohort:
    """The pixel and label arrays of a set of samples.

    Attributes:
        pixels: [N, H, W], [N, 3, H, W] in colour, or [N, D, H, W] for volumes; maybe memory-mapped
        labels: [N] int64
        unit: "HU" for int16 CT numbers, or "grey" for uint8 levels, also those of colour channels
        window: (centre, width) in HU
        pixel_mm: pixel size in mm, 0 if unknown
        targets: [N, T] float64, target values of each image, NaN where unknown. T is 0 if the
            images have class labels.
        patients: [N] int64, patient number of each image. None for test images.
        identities: identity of each image. Set only for the training images at a live site.
        bags: the groups of images that share a label, or None if labels are given per image
        covariates: [N, K] float32, additional inputs of the head, or None
        is_colour: whether the second axis of `pixels` holds red, green and blue
    """

    pixels: npt.NDArray[np.int16] | npt.NDArray[np.uint8]
    labels: npt.NDArray[np.int64]
    unit: Literal["HU", "grey"]
    window: tuple[float, float] = (-550.0, 1500.0)
    pixel_mm: float = 0.0
    targets: npt.NDArray[np.float64] = field(default_factory=lambda: np.empty((0, 0)))
    target_names: tuple[str, ...] = ()
    patients: npt.NDArray[np.int64] | None = field(default=None, kw_only=True)
    identities: tuple[SampleIdentity, ...] = field(default=(), kw_only=True, repr=False)
    bags: Bags | None = field(default=None, kw_only=True, repr=False)
    covariates: npt.NDArray[np.float32] | None = field(default=None, kw_only=True, repr=False)
    is_colour: bool = field(default=False, kw_only=True)

    def __len__(self) -> int:
        return len(self.labels)

    @property
    def case_rows(self) -> npt.NDArray[np.int64]:
        """The index of one image per labelled case, such as a series or a single image."""
        return np.arange(len(self)) if self.bags is None else self.bags.first_rows

    def select(self, rows: Sequence[int] | npt.NDArray[np.int64]) -> Self:
        """Return a cohort with only the images in `rows` and their labels and metadata."""
        chosen = np.array(rows, np.int64)
        return replace(
            self,
            pixels=self.pixels[chosen],
            labels=self.labels[chosen],
            targets=self.targets[chosen] if self.targets.size else self.targets,
            patients=None if self.patients is None else self.patients[chosen],
            identities=tuple(self.identities[row] for row in chosen) if self.identities else (),
            bags=None if self.bags is None else self.bags.select(chosen),
            covariates=self.get_covariates(chosen),
        )

    def get_covariates(self, rows: npt.NDArray[np.int64] | slice) -> npt.NDArray[np.float32] | None:
        """Return the covariates [B, K] of the given rows, or None if the cohort has none."""
        return None if self.covariates is None else self.covariates[rows]

    def find_key_slices(self) -> npt.NDArray[np.bool_]:
        """Return a mask [N] of the slices that are used to compute the class statistics.

        By default all images do.
        """
        is_key = None if self.bags is None else self.bags.is_key
        return np.ones(len(self), np.bool_) if is_key is None else is_key

    def get_patients(self) -> npt.NDArray[np.int64]:
        """Return the patient number of each image, [N].

        If patients are unknown, each image counts as a separate patient.
        """
        return np.arange(len(self)) if self.patients is None else self.patients

    @property
    def input_shape(self) -> tuple[int, ...]:
        """The shape of one network input: [C, H, W], or [1, D, H, W] for a volume."""
        shape: tuple[int, ...] = self.pixels.shape[1:]
        return shape if self.is_colour else (1, *shape)

    @property
    def inference_batch(self) -> int:
        """The batch size for inference: 1 for volumes, 64 for 2D images."""
        return 1 if len(self.input_shape) == 4 else 64

    def split_for_inference(self) -> list[slice]:
        """Split the rows into consecutive batches of size `inference_batch`."""
        size = self.inference_batch
        return [slice(start, start + size) for start in range(0, len(self), size)]

    def images(
        self, rows: Sequence[int] | npt.NDArray[np.int64] | slice = slice(None)
    ) -> npt.NDArray[np.float32]:
        """Return the images in `rows` as [B, C, H, W] or [B, 1, D, H, W], float32 in [0, 1].

        C is 3 in colour, else 1. HU are scaled by the window, other values by 1 / 255.
        """
        images: npt.NDArray[np.float32] = self.scale_pixels(self.pixels[rows].astype(np.float32))
        return images

    def scale_pixels(self, values: Any) -> Any:
        """Turn a float32 array or tensor of stored pixels into `images`. It is overwritten."""
        if self.unit == "HU":
            centre, width = self.window
            values += -(centre - width / 2)
            values /= width
            values = values.clip(0.0, 1.0)
        else:
            values /= 255.0
            values = values if self.pixels.dtype == np.uint8 else values.clip(0.0, 1.0)
        return values if self.is_colour else values[:, None]


def attach_bags(cohort: Cohort, samples: Sequence[Sample], pooling: Pooling | None) -> Cohort:
    """Return the cohort with a record of which images share one label, as in a series.

    The cohort is unchanged if the samples have no bags or `pooling` is None.
    """
    bags = list_bags(samples, pooling)
    return replace(cohort, bags=bags) if bags else cohort


def list_bags(samples: Sequence[Sample], pooling: Pooling | None) -> Bags | None:
    """Group samples into bags that share a label.

    Return None if labels are given per image or `pooling` is None.
    """
    places = [sample.place for sample in samples if sample.place]
    if pooling is None or not places:
        return None
    keys, series = np.array([(place.bag, place.series) for place in places], np.int64).T
    return Bags(places[0].unit, keys, series, pooling)


def collect_class_labels(samples: Iterable[Sample]) -> set[int]:
    """Return the classes that occur in `samples`, counting every class of an image's boxes."""
    return {label for sample in samples for label in sample.class_labels}


def stack_targets(samples: Sequence[Sample]) -> npt.NDArray[np.float64]:
    """Stack the samples' targets into [N, T] float64, with NaN for unknown values."""
    width = len(samples[0].targets) if samples else 0
    rows = [sample.targets for sample in samples]
    return np.array(rows, np.float64).reshape(len(samples), width)


def measure_target_scale(samples: Iterable[Sample]) -> tuple[float, float]:
    """Return the mean and standard deviation of the first target, or (0, 1) without values."""
    values = [sample.targets[0] for sample in samples if sample.targets]
    known = [value for value in values if value is not None]
    if not known:
        return 0.0, 1.0
    if min(known) == max(known):  # their computed deviation may be a rounding error instead of 0
        return known[0], 1.0
    return float(np.mean(known)), float(np.std(known)) or 1.0


@dataclass(frozen=True)
class TrueAnatomy:
    """The ground-truth slices of a patient, without scanner noise or blur.

    Attributes:
        hu: CT numbers, [k, n, n]
        pixel_mm: pixel size in mm
    """

    hu: npt.NDArray[np.float32]
    pixel_mm: float


class DataSource(Component, ABC):
    """Base class of data sources, which list samples and read their pixels.

    A data source is a frozen dataclass whose fields are its scenario keys. Entry-point group:
    `p2pftl.data`.

    Attributes:
        size: side of the square images that read() returns, in pixels
        has_boxes: True if read() returns BoxCohorts, which only detectors can use
        has_masks: True if read() returns VolumeCohorts, which only segmentation can use
        targets: names of the numeric targets that each image has instead of a class label
        is_grey: True if the images always have 8-bit levels instead of CT numbers
        colour: True if read() returns RGB images. If a source has this field and its value is None,
            the planner sets it to True when the catalogue has `is_colour`.
        has_ct_window: True if the source keeps CT numbers and has a field `window`, which
            `model.windows` then sets
        item_shape: None if read() returns images that p2pftl has decoded and scaled. Otherwise the
            shape of one input, which the network gets unchanged, or () if it is unknown.
        unsupported: the scenario settings that the source refuses, as in `TaskPolicy`

    Examples:
        >>> from dataclasses import dataclass
        >>> import numpy as np
        >>> from p2pftl.policies import Catalogue, Cohort, DataSource, Sample
        >>> @dataclass(frozen=True)
        ... class Squares(DataSource):
        ...     size: int = 32
        ...     def list_samples(self, scanners, seed):
        ...         samples = tuple(Sample("", k, k % 2, patient=f"p{k}") for k in range(60))
        ...         return Catalogue(samples, ("black", "white"), synthetic=True, unit="grey")
        ...     def read(self, samples):
        ...         labels = np.array([sample.label for sample in samples])
        ...         pixels = [np.full((self.size, self.size), 255 * k, np.uint8) for k in labels]
        ...         return Cohort(np.stack(pixels), labels, "grey")
        >>> samples = Squares().list_samples({}, seed=0).samples
        >>> Squares().read(samples[:4]).images().shape
        (4, 1, 32, 32)
    """

    has_boxes: ClassVar[bool] = False
    has_masks: ClassVar[bool] = False
    targets: tuple[str, ...] = ()
    is_grey: ClassVar[bool] = False
    colour: bool | None = False
    has_ct_window: ClassVar[bool] = False
    item_shape: tuple[int, ...] | None = None
    unsupported: ClassVar[Mapping[str, str]] = {}

    @property
    @abstractmethod
    def size(self) -> int: ...

    @property
    def reads_colour(self) -> bool:
        """Whether read() returns RGB images."""
        return self.colour is True

    @property
    def image_channels(self) -> int:
        """The number of channels of the images that read() returns: 3 in colour, else 1."""
        return RGB_CHANNELS if self.reads_colour else 1

    @property
    def volume_slices(self) -> int:
        """The number of slices per sample if read() returns volumes in a Cohort, else 0."""
        return 0

    @property
    def has_volumes(self) -> bool:
        """Whether the samples are volumes, and not slices or pictures."""
        return bool(self.volume_slices) or (self.has_masks and not self.is_grey)

    @property
    def is_normalised(self) -> bool:
        """Whether each image is converted to grey levels by its own values, whatever its unit."""
        return False

    def adapt_to_scenario(self, scenario: Any) -> Self:
        """Return the source with the settings that it takes from other sections of a scenario."""
        return self

    def list_unused_keys(self) -> tuple[str, ...]:
        """Return the scenario's keys for the sets that the source supplies itself."""
        return ()

    def adopt_catalogue(self, scenario: Any, catalogue: Catalogue) -> Any:
        """Return the scenario with any settings that only the listed samples determine."""
        return scenario

    @abstractmethod
    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """List all samples without keeping their pixels. Runs in the driver process.

        Raises:
            DataError: E3xx
        """
        ...

    def prepare(
        self,
        shards: Mapping[str, Shard],
        scanners: Mapping[str, AcquisitionSettings],
        seed: int,
        progress: ProgressCallback,
    ) -> dict[str, Shard]:
        """Create any files that the twins need, and return each twin's share of the samples.

        `shards` and `scanners` are keyed by twin name.
        """
        return dict(shards)

    @abstractmethod
    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read the pixels of `samples`. Runs in the actor of the twin.

        Raises:
            DataError: E3xx
        """
        ...

    def load_anatomy(
        self, samples: Sequence[Sample], slice_mm: float, kvp: float = REFERENCE_KV
    ) -> TrueAnatomy | None:
        """Return a patient's noise-free anatomy, or None if only acquired images exist.

        Args:
            slice_mm: slice thickness in mm
            kvp: tube voltage in kV, on which the CT numbers of iodine and bone depend
        """
        return None

    @property
    def declared_scan(self) -> StoredScan | None:
        """The scan settings that the scenario declares; None if `read` ignores `Sample.rescan`."""
        return None

    @property
    def can_rescan(self) -> bool:
        """Whether `read` applies `Sample.rescan`, and the images have known CT numbers."""
        declared = self.declared_scan
        return declared is not None and (not self.is_grey or declared.hu_window is not None)

    def list_stored_scans(self, samples: Sequence[Sample]) -> list[StoredScan]:
        """Return the scan settings that the files or the table record for each sample."""
        return [StoredScan(slice_mm=sample.slice_mm or None) for sample in samples]

    def get_kernel_groups(self) -> Mapping[str, BuiltInKernel]:
        """Return the groups that the scenario declares for kernel names in the files."""
        return {}

    def describe_preprocessing(self) -> dict[str, object]:
        """Return the settings that `p2pftl predict` needs to read new files in the same way.

        They are stored under `input` in the model card: `spacing`, `stretch`, `deep_range`,
        `hu_window`, `assume_hu` and a `window` that is not the cohort's, each only if it
        applies.
        """
        return {}


@dataclass(frozen=True)
class SiteSource(DataSource):
    """A data source that one site can use alone, without the data of the others.

    Its catalogue includes `identities`.

    Attributes:
        independent_patients: whether each patient is cleaned alone, as differential privacy
            requires. See `data.sources.by_patient`.
        refuses_undeclared_classes: whether an undeclared class is an error even with `broken: skip`
        needs_current_table: whether an imported table whose sources have changed is an error
        cache_folder: cache folder, "" for the default from `get_cache_folder`, or None to disable
            caching
        columns: the covariate and subgroup columns to read from the manifest
        visible_files: absolute paths of the only files that may be used, or None for all. Other
            files are missing from `list_files`, and `open_cache` does not decode them.
        classes_key: key of the scenario that declares the classes
    """

    independent_patients: bool = field(
        default=False, kw_only=True, repr=False, metadata={"key": False}
    )
    refuses_undeclared_classes: bool = field(
        default=False, kw_only=True, repr=False, metadata={"key": False}
    )
    needs_current_table: bool = field(
        default=True, kw_only=True, repr=False, compare=False, metadata={"key": False}
    )
    cache_folder: str | None = field(
        default="", kw_only=True, repr=False, compare=False, metadata={"key": False}
    )
    columns: Columns = field(default=NO_COLUMNS, kw_only=True, repr=False, metadata={"key": False})
    visible_files: frozenset[str] | None = field(
        default=None, kw_only=True, repr=False, metadata={"key": False}
    )
    classes_key: ClassVar[str] = "classes"

    def adapt_to_scenario(self, scenario: Any) -> Self:
        return self if self.columns == scenario.columns else replace(self, columns=scenario.columns)

    @property
    def data_path(self) -> str | None:
        """The folder or file that holds or lists the data: the key `path`, or else `manifest`."""
        return getattr(self, "path", None) or getattr(self, "manifest", None)

    def open_cache(self) -> DecodeCache:
        """Return the cache that holds this data source's decoded files."""
        if self.cache_folder is None:
            return DecodeCache(visible_files=self.visible_files)
        return DecodeCache(
            self.data_path or type(self).__name__, self.cache_folder, self.visible_files
        )

    def list_files(self, root: str | Path, where: str = "") -> list[Path]:
        """List the visible files under a folder or zip file, see `list_table_paths`."""
        return [*filter(self.open_cache().is_visible, list_table_paths(root, where))]

    def refuse_cohort(self, error: DataError, notes: WarningCollector) -> None:
        """Raise an error that comes from comparing patients. With privacy, make it an objection."""
        if not self.independent_patients:
            raise error
        notes.objections.append(error)

    def _make_cohort(
        self, samples: Sequence[Sample], pixels: Any, unit: Literal["HU", "grey"], **details: Any
    ) -> Cohort:
        """Build a cohort from pixels and the labels, targets and covariates of `samples`."""
        labels = np.array([sample.label for sample in samples], np.int64)
        targets = stack_targets(samples)
        if samples and samples[0].covariates:
            details["covariates"] = np.array([sample.covariates for sample in samples], np.float32)
        details["is_colour"] = self.reads_colour
        return Cohort(pixels, labels, unit, targets=targets, target_names=self.targets, **details)

    def get_declared_classes(self) -> tuple[str, ...]:
        """Return the class or target names declared in the scenario, or an empty tuple."""
        return self.targets or tuple(getattr(self, self.classes_key) or ())

    def find_present_classes(self, samples: Sequence[Sample]) -> set[int]:
        """Return the indices of the classes or targets that occur in `samples`."""
        if self.targets:
            return {k for s in samples for k, value in enumerate(s.targets) if value is not None}
        return collect_class_labels(samples)


class PatientSplit(Component, ABC):
    """Base class of splits, which partition the patients among the twins.

    Entry-point group: `p2pftl.split`.

    Attributes:
        needs_classes: True if the split divides the patients by class

    Examples:
        >>> from dataclasses import dataclass
        >>> from p2pftl.policies import PatientSplit
        >>> @dataclass(frozen=True)
        ... class RoundRobin(PatientSplit):
        ...     def assign_patients(self, patients, twins, classes, seed):
        ...         keys = sorted(patients)
        ...         return {twin: keys[k :: len(twins)] for k, twin in enumerate(twins)}
        >>> RoundRobin().assign_patients({"p1": [], "p2": [], "p3": []}, ["a", "b"], 2, seed=0)
        {'a': ['p1', 'p3'], 'b': ['p2']}
    """

    needs_classes: ClassVar[bool] = False

    @abstractmethod
    def assign_patients(
        self,
        patients: Mapping[str, Sequence[Sample]],
        twins: Sequence[str],
        classes: int,
        seed: int,
    ) -> dict[str, list[str]]:
        """Return the patient keys of each twin. Every patient occurs exactly once.

        Raises:
            DataError: E303 or E304 if the patients cannot be divided as configured
        """
        ...


def number_patients(samples: Sequence[Sample]) -> npt.NDArray[np.int64]:
    """Return the number of each sample's patient, counted in the order of appearance, [N]."""
    return encode_keys_as_integers(sample.patient for sample in samples)
