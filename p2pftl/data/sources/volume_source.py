"""Code shared by the data sources `volumes` and `labelled_volumes`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, cast

from annotated_types import Interval

from p2pftl.core import codes
from p2pftl.data.cache.decode_cache import DecodedItem
from p2pftl.data.cohort import Catalogue, Sample
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.dicom.patient_ids import (
    identify_patients,
    is_placeholder_id,
    remove_institution_suffix,
)
from p2pftl.data.findings import SkipReason, summarize_skip_reasons
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.sources.conflicts import (
    drop_conflicting_copies,
    keep_one_split_per_patient,
)
from p2pftl.data.sources.copy_groups import group_near_copies
from p2pftl.data.sources.listing import (
    UNMERGED_COPY,
    ListedItem,
    build_catalogue,
    pseudonymize_patients,
)
from p2pftl.data.sources.table_patients import unify_patient_ids
from p2pftl.data.volumes.dicom_series import make_files_changed_error
from p2pftl.data.volumes.nifti import require_volume_readers
from p2pftl.data.volumes.volume_finder import VolumeFinder
from p2pftl.data.volumes.volume_reader import VolumeDecoder, VolumeFiles

Spacing = Annotated[float, Interval(ge=0.1, le=50)]
_COPY = SkipReason(
    codes.DUPLICATE_IMAGE, "have the same images as others, and count as the same patient"
)


@dataclass(frozen=True)
class VolumeSample(Sample):
    """A volume sample that carries its files and checksum, so twins need not list them again."""

    files: VolumeFiles = field(kw_only=True, repr=False, compare=False)
    checksum: bytes = field(kw_only=True, repr=False, compare=False)


@dataclass(frozen=True)
class VolumeSource(DicomSource):
    """Base of the data sources of volumes in NIfTI or DICOM files.

    Attributes:
        series: filter that selects which DICOM series are used. null uses all series.
        broken: how to handle bad files, bad table lines, and series that do not form a volume.
            `refuse` lists them all and stops with an error. `skip` leaves them out and counts them.
        assume_hu: whether to treat pixel values as HU if the DICOM header declares their unit as
            unspecified
    """

    def _make_finder(self) -> VolumeFinder:
        require_volume_readers()
        return self._make_reader(VolumeFinder)

    def _load(
        self, decoder: VolumeDecoder[Any], samples: Sequence[Sample]
    ) -> Iterator[DecodedItem[Any]]:
        """Yield each sample's decoded volume, or raise E341 if its files have changed."""
        listed = cast("Sequence[VolumeSample]", samples)
        entries = self.open_cache().load(decoder, [sample.files for sample in listed])
        for sample, decoded in zip(listed, entries, strict=True):
            if decoded.facts.checksum != sample.checksum:
                raise make_files_changed_error(sample.files.where)
            yield decoded


def build_volume_catalogue(
    items: Sequence[ListedItem],
    volumes: Sequence[VolumeFiles],
    classes: tuple[str, ...],
    finder: VolumeFinder,
    are_named: bool,
    source: VolumeSource,
    sites: Sequence[str] = (),
) -> Catalogue:
    """Build the catalogue of a volume data source.

    Volumes that share a DICOM patient count as one patient. So do volumes that share images or are
    near copies, unless `source.independent_patients` is set. See `group_near_copies`.

    Args:
        volumes: the files of each item, as `finder` has found them
        are_named: whether a table names the patients, in which case PatientID is ignored
        sites: see `unify_patient_ids`
    """
    independent = source.independent_patients
    headers = {k: finder.get_slices(own)[0].header for k, own in enumerate(volumes) if own.slices}
    for k, header in headers.items():
        items[k].scanner = header.scanner
        items[k].slice_mm = header.thickness or items[k].slice_mm
    if are_named:
        ids = {header.patient for header in headers.values()}
        unify_patient_ids(items, finder.notes, independent=independent, dicom_ids=ids, sites=sites)
    # Merge the volumes of the same DICOM patient, unless a table names the patients.
    unnamed = {} if are_named else headers
    patients, guesses = identify_patients(
        [*unnamed.values()], [""] * len(unnamed), independent=independent
    )
    links = dict(zip(unnamed, patients, strict=True))
    for k, link in links.items():
        items[k].names = (f"DICOM {remove_institution_suffix(link)}", *items[k].names)
        items[k].lacks_patient_id = is_placeholder_id(unnamed[k].patient)
    keys = merge_linked_patient_keys(
        [item.patient for item in items], map(links.get, range(len(items)))
    )
    for item, key in zip(items, keys, strict=True):
        item.patient = key
    usable = drop_conflicting_copies(
        items, finder.notes, "volumes", same_patient=False, within_patients=independent
    )
    if not usable:
        raise finder.notes.make_no_usable_data_error("volume", "data")
    reason = UNMERGED_COPY if independent else _COPY
    copies = [reason] * pseudonymize_patients(items, merge=not independent)
    finder.notes.findings += summarize_skip_reasons([*guesses, *copies], len(items), "volumes")
    finder.notes.totals["volumes"] = finder.volume_count
    items = keep_one_split_per_patient(usable, finder.notes, "volumes")
    catalogue = build_catalogue(items, classes, "HU", finder.format_notes(), scale=finder.scale)
    return group_near_copies(catalogue, [item.signature for item in items], source)
