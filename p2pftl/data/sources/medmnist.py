"""The public MedMNIST data sets by name (data source `medmnist`; Yang et al. 2023)."""

import hashlib
import importlib
import tempfile
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any, ClassVar, Literal

from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError, suggest_name
from p2pftl.core.utils.optional import require_packages
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.archives import open_file
from p2pftl.data.cache.decode_cache import DecodedItem, FileDecoder, ListedFile
from p2pftl.data.cohort import Catalogue, Cohort, DataSource, Sample
from p2pftl.data.colour import RGB_CHANNELS
from p2pftl.data.findings import DataWarning, raise_if_error
from p2pftl.data.npz_file import MEMBER_CAP
from p2pftl.data.sources.npz import Npz

_SUFFIXES = {28: "", 64: "_64", 128: "_128", 224: "_224"}  # of file names and keys, by resolution
_NO_PATIENTS = DataWarning(
    codes.PATIENT_IDENTITY,
    "MedMNIST has no patient ids: its official split is kept, but several twins may hold images"
    " of the same patient",
)


@dataclass(frozen=True)
class MedMnist(DataSource):
    """A MedMNIST data set with its official split, downloaded if it is not in `folder`.

    Attributes:
        name: name of the data set, such as organamnist or nodulemnist3d
        size: side length in pixels to which the images are resampled
        resolution: which published image size to download, in pixels. For volumes this is also the
            number of slices. null selects the largest resolution up to `size`.
        folder: folder in which the file is stored. null uses ~/.medmnist, like the medmnist
            package.
        colour: true reads the images as RGB, and false as grey. null reads them as published.
        targets: set automatically for multi-label data sets. This is not a key of the scenario
            file.
        independent_patients: see `SiteSource`
    """

    name: str
    size: Annotated[int, Interval(ge=16, le=1024)] = 28
    resolution: Literal[28, 64, 128, 224] | None = None
    folder: str | None = None
    targets: tuple[str, ...] = field(default=(), metadata={"key": False})
    colour: bool | None = None
    independent_patients: bool = field(default=False, repr=False, metadata={"key": False})
    is_grey: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check name and resolution, without looking at any file.

        Raises:
            DataError: E344 if the package is missing
            ScenarioError: E118
        """
        known = _import_info().INFO
        if self.name not in known:
            problem = f"MedMNIST has no data set {self.name}"
            fix = suggest_name(self.name.lower(), known)
            raise ScenarioError(codes.OUT_OF_RANGE, problem, where="data.name", fix=fix)
        if self.resolution not in (None, *self._resolutions):
            problem = f"{self.name} has no resolution {self.resolution}"
            fix = f"allowed: {', '.join(map(str, self._resolutions))}"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, where="data.resolution", fix=fix)
        is_multilabel = "multi-label" in self._info["task"]
        object.__setattr__(self, "targets", self._labels if is_multilabel else ())

    @property
    def reads_colour(self) -> bool:
        if self.colour is None:
            return bool(self._info["n_channels"] == RGB_CHANNELS)
        return self.colour

    @property
    def volume_slices(self) -> int:
        return self._side if self._info["python_class"].endswith("3D") else 0

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """Download the file if it is missing, check its MD5, and list its samples.

        Raises:
            DataError: E301 if the download fails, E330 if the MD5 differs, and the errors of `Npz`
        """
        archive = self._archive
        path = Path(archive.path)
        suffix = _SUFFIXES[self._side]
        url = self._info[f"url{suffix}"]
        expected = self._info[f"MD5{suffix}"]
        fix = f"download {url} and save it as {path}"
        if not path.exists() and not self._download(path):
            problem = f"{path.name} is missing and cannot be downloaded"
            raise DataError(codes.DATA_NOT_FOUND, problem, where="data.name", fix=fix)
        (found,) = archive.open_cache().decode_and_index(
            _Md5Decoder(), [ListedFile(path, str(path))]
        )
        if raise_if_error(found) != expected:
            problem = f"{path.name} has the MD5 {found}, not {expected}"
            raise DataError(codes.UNREADABLE_IMAGE, problem, where="data.name", fix=fix)
        catalogue = archive.list_samples(scanners, seed)
        return replace(catalogue, notes=(*catalogue.notes, str(_NO_PATIENTS)))

    def read(self, samples: Sequence[Sample]) -> Cohort:
        """Read the pixels of the given samples from the data set's .npz file."""
        return self._archive.read(samples)

    def _download(self, path: Path) -> bool:
        """Download the data set atomically with the medmnist package, and return success."""
        dataset = getattr(importlib.import_module("medmnist"), self._info["python_class"])
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(prefix=".unfinished-", dir=path.parent) as root:
                dataset("val", download=True, root=root, size=self._side)  # the smallest part
                Path(root, path.name).replace(path)
        except (OSError, RuntimeError) as failure:
            # The package also wraps KeyboardInterrupt, which must not count as a failed download.
            if not isinstance(failure.__context__, Exception | None):
                raise failure.__context__ from None
            return False
        return True

    @property
    def _info(self) -> Mapping[str, Any]:
        info: Mapping[str, Any] = _import_info().INFO[self.name]
        return info

    @property
    def _labels(self) -> tuple[str, ...]:
        names = self._info["label"]
        return tuple(names[str(number)] for number in range(len(names)))

    @property
    def _resolutions(self) -> list[int]:
        return [side for side, suffix in _SUFFIXES.items() if f"MD5{suffix}" in self._info]

    @property
    def _side(self) -> int:
        fitting = (side for side in self._resolutions if side <= self.size)
        return self.resolution or max(fitting, default=min(_SUFFIXES))

    @property
    def _archive(self) -> Npz:
        folder = Path(self.folder or _import_info().DEFAULT_ROOT or "~/.medmnist")
        path = folder.expanduser() / f"{self.name}{_SUFFIXES[self._side]}.npz"
        classes = None if self.targets else self._labels
        return Npz(
            str(path),
            self.size,
            classes,
            self.targets,
            self.volume_slices or None,
            self.reads_colour,
            independent_patients=self.independent_patients,
        )


@dataclass(frozen=True)
class _Md5Decoder(FileDecoder[str]):
    """Computes a file's MD5 checksum. The checksum is cached until the file changes."""

    task: ClassVar[str] = "checksums"

    def decode(self, item: ListedFile) -> DecodedItem[str]:
        with open_file(item.path, item.where, MEMBER_CAP) as file:
            checksum = hashlib.md5(usedforsecurity=False)
            while piece := file.read(2**20):
                checksum.update(piece)
        return DecodedItem(checksum.hexdigest())


def _import_info() -> ModuleType:
    """Import `medmnist.info` lazily, because the package takes seconds to import torch."""
    require_packages("medmnist", "data: medmnist", code=codes.VOLUMES_EXTRA_MISSING, kind=DataError)
    # The package warns if it cannot create its default folder.
    with warnings.catch_warnings(action="ignore"):
        return importlib.import_module("medmnist.info")
