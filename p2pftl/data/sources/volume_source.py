"""Code shared by the data sources `volumes` and `labelled_volumes`."""

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, cast

from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cache.decode_cache import DecodedItem
from p2pftl.data.cohort import Sample
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.dicom.patient_ids import (
    identify_patient_alone,
    identify_patients,
    is_placeholder_id,
)
from p2pftl.data.findings import summarize_skip_reasons
from p2pftl.data.sources.file_source import FileSource
from p2pftl.data.sources.listing import (
    ListedItem,
    Listing,
    explain_missing_patients,
)
from p2pftl.data.stored_scan import StoredScan
from p2pftl.data.volumes.dicom_series import make_files_changed_error
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.normalisation import PER_IMAGE
from p2pftl.data.volumes.volume_finder import VolumeFinder
from p2pftl.data.volumes.volume_reader import (
    VolumeDecoder,
    VolumeFiles,
    VolumeMetadata,
    describe_volume_scan,
)

Spacing = Annotated[float, Interval(ge=0.1, le=50)]


@dataclass(frozen=True)
class VolumeSample(Sample):
    """A volume sample that carries its files and checksum, so twins need not list them again."""

    files: VolumeFiles = field(kw_only=True, repr=False, compare=False)
    checksum: bytes = field(kw_only=True, repr=False, compare=False)


@dataclass(frozen=True)
class VolumeSource(DicomSource, FileSource):
    """Base of the data sources of volumes in NIfTI or DICOM files.

    Attributes:
        series: filter that selects which DICOM series are used. null uses all series.
        broken: how to handle bad files, bad table lines, and series that do not form a volume.
            `refuse` lists them all and stops with an error. `skip` leaves them out and counts them.
        assume_hu: whether to treat pixel values as HU if the DICOM header declares their unit as
            unspecified
    """

    @property
    def is_normalised(self) -> bool:
        return vars(self).get("window") == PER_IMAGE

    def describe_preprocessing(self) -> dict[str, object]:
        window = {"window": PER_IMAGE} if self.is_normalised else {}
        return super().describe_preprocessing() | window

    def list_stored_scans(self, samples: Sequence[Sample]) -> list[StoredScan]:
        return [
            describe_volume_scan(sample.files, self._read_metadata(replace(sample, rescan=None)))
            for sample in cast("Sequence[VolumeSample]", samples)
        ]

    @abstractmethod
    def _read_metadata(self, sample: Sample) -> VolumeMetadata:
        """Return the geometry and intensity scale of a sample's volume from the cache."""

    def _make_finder(self) -> VolumeFinder:
        require_volume_readers()
        return self._make_reader(VolumeFinder)

    def _load(
        self, decoder: VolumeDecoder[Any], samples: Sequence[Sample]
    ) -> Iterator[DecodedItem[Any]]:
        """Yield each sample's decoded volume, or raise E341 if its files have changed."""
        listed = cast("Sequence[VolumeSample]", samples)
        files = [sample.files for sample in listed]
        entries = self.open_cache().load_or_rescan(decoder, files, [one.rescan for one in listed])
        for sample, decoded in zip(listed, entries, strict=True):
            if decoded.facts.checksum != sample.checksum:
                raise make_files_changed_error(sample.files.where)
            yield decoded


def build_volume_listing(
    items: list[ListedItem],
    volumes: Sequence[VolumeFiles],
    finder: VolumeFinder,
    are_named: bool,
    source: VolumeSource,
    *,
    has_gaps: bool = False,
) -> Listing:
    """Add the facts of the DICOM headers to the items of a volume data source, and list them.

    Only a table or a PatientID names a patient. A folder may hold just one of several visits.

    Args:
        volumes: the files of each item, as `finder` has found them
        are_named: whether a table names the patients, in which case PatientID is ignored
        has_gaps: whether some lines of that table name no patient
    """
    headers = {k: finder.get_slices(own)[0].header for k, own in enumerate(volumes) if own.slices}
    for k, header in headers.items():
        items[k].given_ids = items[k].names
        items[k].header_id = header.patient
        items[k].scanner = header.scanner
        items[k].slice_mm = header.thickness or items[k].slice_mm
    # Link the volumes of the same DICOM patient, unless a table names the patients.
    unnamed = {} if are_named else headers
    patients, guesses = identify_patients([*unnamed.values()], [""] * len(unnamed))
    if source.independent_patients:
        patients = [*map(identify_patient_alone, unnamed.values())]
        guesses = []
    for k, link in zip(unnamed, patients, strict=True):
        items[k].dicom_patient = link
        items[k].names = (f"DICOM {link}", *items[k].names)
        items[k].lacks_patient_id = is_placeholder_id(unnamed[k].patient)
        if not items[k].lacks_patient_id:
            items[k].key = unnamed[k].patient
    owners = {(items[k].file, items[k].key) for k in unnamed}
    if len(owners) > len(dict(owners)):
        problem = "one folder has several PatientIDs, but differential privacy needs one"
        fix = "give each patient a folder, or name the patients in a column patient"
        error = DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
        finder.notes.objections.append(error)
    finder.notes.findings += summarize_skip_reasons(guesses, len(items), "volumes")
    finder.notes.totals[finder.unit] = finder.volume_count
    lacks_patients = len(headers) < len(items) and (has_gaps or not are_named)
    if lacks_patients:
        is_archive = all(own.row for own in volumes)
        advice = "add an array train_patients" if is_archive else "fill a table's column patient"
        finder.notes.findings.append(explain_missing_patients(advice, finder.unit))
    return Listing(
        items,
        finder.notes,
        finder.unit,
        source.data_path or "data",
        names_patients=are_named,
        dicom_ids={header.patient for header in headers.values()},
        doubts=finder.list_doubts(),
        group="image" if lacks_patients else "patient",
        input_facts={} if source.is_grey else {"scale": finder.scale},
    )
