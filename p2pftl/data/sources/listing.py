"""Build a data source's catalogue from the images or volumes that it has found."""

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.data.bags import BagMembership, Unit, encode_keys_as_integers, group_rows
from p2pftl.data.cells import normalize_category
from p2pftl.data.class_names import unify_spellings
from p2pftl.data.cohort import Catalogue, Group, Sample, SampleIdentity, SiteSource
from p2pftl.data.faults import format_fault_list
from p2pftl.data.files import natural_sort_key
from p2pftl.data.findings import DataWarning, WarningCollector
from p2pftl.data.manifest import Manifest, ManifestRow
from p2pftl.data.patients import (
    hash_given_ids,
    hash_samples,
    hash_table_ids,
    make_sample_identity,
    merge_linked_patient_keys,
    pseudonymize_keys,
)

NO_PATIENTS_NAMED = "no patients are named"
SPLIT_GROUPS = "stay together in the split by their folder or split_group, which is no patient"
NO_ROW = ManifestRow("", Path(), "")


@dataclass(slots=True, repr=False, eq=False)
class ListedItem:
    """A mutable record of an image or volume, from which a `Sample` is built.

    The functions of this module fill in its label, pseudonym and bag.

    Attributes:
        fingerprints: hashes for detecting duplicates. A volume may have one per slice.
        content: plain values that change with the pixels, masks or boxes, for the checksum
        names: patient identifiers that do not depend on other items, the most reliable first
        row: manifest row with the split, scanner and targets
        scanner: scanner name to use if `row` has none
        series: (study, series). For an ordinary image file, both are the file's folder.
        lacks_patient_id: see `SampleIdentity`
        signature: the result of `compute_signature` or `compute_volume_signature`
        grey_fingerprint: hash of a picture in grey. A live site must recognise an image in both
            grey and colour experiments, to keep its split and its privacy budget.
        dicom_patient: patient in the header of a volume whose table names no patients
        line: location of the manifest line that lists the item or its folder
        given_ids: the patient's IDs in the table or the path, if `names` spells them otherwise
        header_id: the PatientID, in which capitals and leading zeros are significant
        key: the patient according to the item's own row and files, as written there, or "" if
            that is `patient`. Differential privacy protects each key.
    """

    file: Path
    index: int
    where: str
    fingerprints: Sequence[bytes]
    content: object
    patient: str
    names: Sequence[str]
    row: ManifestRow = NO_ROW
    class_name: str = ""
    scanner: str = ""
    label: int = 0
    make_sample: Callable[..., Sample] = Sample
    series: tuple[Hashable, Hashable] = ("", "")
    place: BagMembership | None = None
    slice_mm: float = 0.0
    lacks_patient_id: bool = False
    signature: bytes = b""
    grey_fingerprint: bytes = b""
    dicom_patient: str = ""
    line: str = ""
    given_ids: Sequence[str] = ()
    header_id: str = ""
    key: str = ""


class CopyRule(Enum):
    """How a data source treats identical images.

    Attributes:
        KEEP: copies are all used if they agree in label and split, and in the patient of a table
        DROP: only one of such copies is used
        REPORT: even contradictory copies are used, so that a published benchmark stays unchanged
    """

    KEEP = auto()
    DROP = auto()
    REPORT = auto()


@dataclass(repr=False, eq=False)
class Listing:
    """The items that a data source has found, and the facts that are needed to clean them.

    Attributes:
        notes: the warnings and faults so far
        where: location of the data set, for errors
        classes: class names if the items have their labels already, or None if the labels follow
            from `ListedItem.class_name`
        names_patients: whether a table or an annotation file names the patients
        dicom_ids, sites: see `unify_patient_ids`
        manifest: the label table, if one line of it can label several images
        has_blocks: whether the key `block` divides the patients
        doubts: warnings about the pixels and headers, which precede `notes.findings`
        group, has_split_groups, is_colour, input_facts: see `Catalogue`
    """

    items: list[ListedItem]
    notes: WarningCollector
    unit: Literal["images", "slices", "volumes"]
    where: str
    classes: tuple[str, ...] | None = None
    copies: CopyRule = CopyRule.KEEP
    names_patients: bool = False
    dicom_ids: Collection[str] = ()
    sites: Sequence[str] = ()
    manifest: Manifest | None = None
    has_blocks: bool = False
    doubts: Sequence[DataWarning] = ()
    group: Group = "patient"
    has_split_groups: bool = False
    is_colour: bool = False
    input_facts: Mapping[str, object] = field(default_factory=dict)

    def arrange_items(self) -> None:
        """Order or regroup the items once their patients are known. The default does nothing."""

    def assign_labels(self, source: SiteSource) -> tuple[str, ...]:
        """Set the integer label of each cleaned item, and return the class or target names."""
        if self.classes is not None:
            return self.classes
        if source.targets:
            return source.targets
        names = {item.class_name for item in self.items}
        classes = source.get_declared_classes() or tuple(sorted(names, key=natural_sort_key))
        for item in self.items:
            item.label = classes.index(item.class_name)
        return classes


def unify_label_spellings(
    items: Sequence[ListedItem], classes: Sequence[str], unit: str
) -> tuple[DataWarning, ...]:
    """Unify the spelling of the items' class names in place, and return the warnings.

    The spellings in `classes` are preferred. `unit` is a plural noun such as "slices".
    """
    names = [item.class_name for item in items]
    sites = [item.row.scanner for item in items]
    names, warnings = unify_spellings(names, sites, classes, unit)
    for item, name in zip(items, names, strict=True):
        item.class_name = name
    return warnings


def unify_site_spellings(items: Sequence[ListedItem]) -> None:
    """Give each site and scanner of a table its first spelling, such as 1 for 01, in place."""
    sites: dict[str, str] = {}
    scanners: dict[str, str] = {}
    for item in items:
        site = sites.setdefault(normalize_category(item.row.site), item.row.site)
        scanner = scanners.setdefault(normalize_category(item.row.scanner), item.row.scanner)
        if (site, scanner) != (item.row.site, item.row.scanner):
            item.row = replace(item.row, site=site, scanner=scanner)


def pseudonymize_patients(items: Sequence[ListedItem], group: Group) -> None:
    """Replace the patient keys by pseudonyms.

    Items whose patients are unknown get the same one if they share an image. Stated patients are
    never merged.
    """
    unknown = [item for item in items if group != "patient" or item.lacks_patient_id]
    owners = [item.patient for item in unknown for _ in item.fingerprints]
    links = [link for item in unknown for link in item.fingerprints]
    roots = dict(zip(owners, merge_linked_patient_keys(owners, links), strict=True))
    pseudonyms = pseudonymize_keys([roots.get(item.patient, item.patient) for item in items])
    for item, pseudonym in zip(items, pseudonyms, strict=True):
        item.patient = pseudonym


def join_split_groups(listing: Listing) -> None:
    """Give one key to the items of each `ManifestRow.split_group`, within each given split.

    A group may be a wrong guess, so it neither drops an item nor moves it to another split.
    """
    items = listing.items
    links = [item.row.split_group and (item.row.split, item.row.split_group) for item in items]
    keys = merge_linked_patient_keys([item.patient for item in items], links)
    listing.has_split_groups = len(set(keys)) < len({item.patient for item in items})
    for item, key in zip(items, keys, strict=True):
        item.patient = key
    count = sum(map(bool, links))
    listing.notes.add_counted_warning(
        codes.PATIENT_IDENTITY, SPLIT_GROUPS, count, len(items), listing.unit
    )


def group_into_bags(
    items: Sequence[ListedItem], manifest: Manifest, *, has_blocks: bool
) -> tuple[DataWarning, ...]:
    """Group images that share a label into bags, and return any warnings.

    The items must already have their labels and pseudonyms. The result is stored in `item.place`.

    A bag holds the images of one patient that match the same manifest row, or that have the same
    value in the column `study` or `series`. That column is ignored if labels differ within one of
    its values, because the labels then belong to the individual rows.

    Args:
        has_blocks: whether `block` has divided the patients. No bags are formed in that case,
            because a block may lack the finding of its study.
    """
    named = [(item.patient, item.row.bag or item.line) for item in items]
    labelled = {(key, item.label, item.row.targets) for key, item in zip(named, items, strict=True)}
    column = manifest.bag_column if len(labelled) == len({*named}) else ""
    keys = named if column else [(item.patient, item.line) for item in items]
    groups = group_rows(keys)
    if len(groups) == len(items):  # labels are given per image
        return ()
    if has_blocks:
        problem = (
            "block divides studies, so each image is learnt and scored with the label of its"
            " study; for a finding in few slices remove data.block"
        )
        return (DataWarning(codes.INVALID_LABEL, problem),)
    unit = _infer_label_unit(
        [[items[row].series for row in rows] for rows in groups], manifest, column
    )
    bags = encode_keys_as_integers(keys).tolist()
    series = encode_keys_as_integers(item.series for item in items).tolist()
    for item, *numbers in zip(items, bags, series, strict=True):
        item.place = BagMembership(unit, *numbers)
    return ()


def _infer_label_unit(
    bags: Sequence[Sequence[tuple[Hashable, Hashable]]], manifest: Manifest, column: str
) -> Unit:
    """Infer whether labels are given per folder, series, study or patient."""
    if isinstance(bags[0][0][0], Path):  # ordinary image files have folders instead of UIDs
        if column == "study":
            return "study"
        return "series" if column else "folder"
    if manifest.id_field == "patient" or any(len({study for study, _ in own}) > 1 for own in bags):
        return "patient"
    by_study = (manifest.id_field or column) not in ("", "series")
    return "study" if by_study or any(len({*own}) > 1 for own in bags) else "series"


def build_catalogue(
    listing: Listing, classes: tuple[str, ...], unit: Literal["HU", "grey"]
) -> Catalogue:
    """Build a catalogue from labelled and pseudonymised items, keeping their order."""
    items = listing.items
    samples = tuple(
        item.make_sample(
            str(item.file),
            item.index,
            item.label,
            item.patient,
            item.row.scanner or item.scanner,
            item.row.split,
            item.row.targets,
            kernel=item.row.kernel,
            slice_mm=item.slice_mm or item.row.slice_mm,
            acquisition=item.scanner,
            place=item.place,
            site=item.row.site,
            covariates=item.row.covariates,
            subgroups=item.row.subgroups,
        )
        for item in items
    )
    columns = zip(*(sample.targets for sample in samples), strict=True)
    return Catalogue(
        samples,
        classes,
        synthetic=False,
        unit=unit,
        notes=listing.notes.format_warnings(listing.doubts),
        amounts=tuple(classes[k] for k, values in enumerate(columns) if {*values} - {None, 0, 1}),
        checksum=hash_samples(samples, [item.content for item in items]),
        group=listing.group,
        has_split_groups=listing.has_split_groups,
        identities=tuple(map(_identify_item, items)),
        input_facts=listing.input_facts,
        is_colour=listing.is_colour,
        faults=format_fault_list(listing.notes.skipped) if listing.notes.skipped else b"",
    )


def _identify_item(item: ListedItem) -> SampleIdentity:
    images = (item.grey_fingerprint,) if item.grey_fingerprint else item.fingerprints
    identity = make_sample_identity(item.names, images, item.lacks_patient_id)
    table_ids = [one for one in item.given_ids or item.names if one != item.header_id]
    given_ids = hash_given_ids([item.header_id]) + hash_table_ids(table_ids)
    return replace(identity, signature=item.signature, given_ids=given_ids)


def explain_missing_patients(advice: str, unit: str = "images") -> DataWarning:
    """Return a warning that the split may divide a patient, as patient ids are missing."""
    return DataWarning(
        codes.PATIENT_IDENTITY,
        f"{NO_PATIENTS_NAMED}, so the split may divide a patient with several {unit},"
        f" and then scores are optimistic: {advice}",
    )
