"""Turn the images or volumes that a data source has found into its catalogue."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.bags import BagPlace, Unit, group_rows, number_keys
from p2pftl.data.class_names import number_classes, unify_spellings
from p2pftl.data.cohort import Catalogue, Group, Sample, SiteSource
from p2pftl.data.findings import DataWarning, Reason
from p2pftl.data.manifest import Manifest, ManifestRow
from p2pftl.data.patients import hash_samples, make_identity, merge_keys, pseudonymize_keys

NO_ROW = ManifestRow("", Path(), "")
UNMERGED_COPY = Reason(
    codes.DUPLICATE_IMAGE,
    "belong to a patient id that shares images with another id. Differential privacy protects"
    " each id separately, so give one person only one id",
)


@dataclass(slots=True, repr=False)
class ListedItem:
    """An image or volume on its way to a `Sample`. The functions of this module complete it.

    Attributes:
        fingerprints: what it shares with its copies only; of a volume maybe one for each slice
        content: plain values that change with its pixels, masks or boxes
        names: names of its patient that do not depend on the other items, the most reliable first
        row: gives its split, scanner and targets
        scanner: its scanner if `row` names none
        series: its study and its series, or for a picture its folder twice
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
    place: BagPlace | None = None
    slice_mm: float = 0.0


def unify_labels(
    items: Sequence[ListedItem], source: SiteSource, unit: str
) -> tuple[DataWarning, ...]:
    """Give each class one spelling, and return the notes; `unit` is a plural such as "slices"."""
    if source.targets:
        return ()
    names = [item.class_name for item in items]
    sites = [item.row.scanner for item in items]
    names, findings = unify_spellings(names, sites, source.get_declared_classes(), unit)
    for item, name in zip(items, names, strict=True):
        item.class_name = name
    return findings


def number_labels(items: Sequence[ListedItem], source: SiteSource, root: str) -> tuple[str, ...]:
    """Set the labels, and return `Catalogue.classes`. Raises the errors of `number_classes`."""
    if source.targets:
        return source.targets
    names = [item.class_name for item in items]
    places = [item.where for item in items]
    order = source.get_declared_classes()
    classes, labels = number_classes(names, order, places, root, source.at_site)
    for item, label in zip(items, labels, strict=True):
        item.label = label
    return classes


def find_originals(
    items: Sequence[ListedItem], *, same_patient: bool, within_patients: bool = False
) -> list[ListedItem]:
    """Return for each image the first with its pixels, which is itself unless it is a copy.

    With `within_patients`, an image is compared only with the images of the same patient.

    Raises:
        DataError: E305 if a copy has another class, value or split, or with `same_patient` another
            patient in the table
    """

    def describe(item: ListedItem) -> object:
        return item.class_name, item.row.targets, item.row.split, same_patient and item.row.patient

    firsts: dict[tuple[str, bytes], ListedItem] = {}
    originals = []
    for item in items:
        scope = item.patient if within_patients else ""
        originals.append(firsts.setdefault((scope, item.fingerprints[0]), item))
    for item, first in zip(items, originals, strict=True):
        if item is not first and describe(item) != describe(first):
            other = "class, split or patient" if same_patient else "class, value or split"
            problem = f"is the same image as another, under another {other}"
            fix = f"see {first.where}; keep one"
            raise DataError(codes.DUPLICATE_IMAGE, problem, where=item.where, fix=fix)
    return originals


def pseudonymize_patients(items: Sequence[ListedItem], *, merge: bool = True) -> int:
    """Replace the patient keys by pseudonyms.

    Args:
        merge: whether patients who share an image get the same pseudonym

    Returns:
        The number of items that merging assigns, or would assign, to another patient.
    """
    owners = [item.patient for item in items for _ in item.fingerprints]
    merged = merge_keys(owners, [link for item in items for link in item.fingerprints])
    roots = dict(zip(owners, merged, strict=True))
    moved = sum(roots[item.patient] != item.patient for item in items)
    keys = [item.patient for item in items]
    if merge:
        keys = [roots[key] for key in keys]
    pseudonyms = pseudonymize_keys(keys)
    for item, pseudonym in zip(items, pseudonyms, strict=True):
        item.patient = pseudonym
    return moved


def group_into_bags(
    items: Sequence[ListedItem], manifest: Manifest, lines: Sequence[str], *, has_blocks: bool
) -> tuple[DataWarning, ...]:
    """Set the places of images that have their labels and pseudonyms, and return the notes.

    A bag is the images of one patient that one line of the table names, or that have one value in
    its column `study` or `series`. That column is ignored if labels differ within a value: they
    are then those of the single lines.

    Args:
        lines: where the line of each item is
        has_blocks: whether `block` has divided the patients. A piece of a study may lack its
            finding, and is no study, so there are no bags then.
    """
    named = [(item.patient, item.row.bag or line) for item, line in zip(items, lines, strict=True)]
    labelled = {(key, item.label, item.row.targets) for key, item in zip(named, items, strict=True)}
    column = manifest.bag_column if len(labelled) == len({*named}) else ""
    keys = named if column else [(i.patient, line) for i, line in zip(items, lines, strict=True)]
    groups = group_rows(keys)
    if len(groups) == len(items):
        return ()
    if has_blocks:
        problem = (
            "block divides studies, so each image is learnt and scored with the label of its"
            " study; for a finding in few slices remove data.block"
        )
        return (DataWarning(codes.INVALID_LABEL, problem),)
    unit = _name_unit([[items[row].series for row in rows] for rows in groups], manifest, column)
    bags = number_keys(keys).tolist()
    series = number_keys(item.series for item in items).tolist()
    for item, *numbers in zip(items, bags, series, strict=True):
        item.place = BagPlace(unit, *numbers)
    return ()


def _name_unit(
    bags: Sequence[Sequence[tuple[Hashable, Hashable]]], manifest: Manifest, column: str
) -> Unit:
    """Return what the labels belong to, from the table and the `ListedItem.series` of each bag."""
    if isinstance(bags[0][0][0], Path):
        return "study" if column == "study" else "series" if column else "folder"
    if manifest.id_field == "patient" or any(len({study for study, _ in own}) > 1 for own in bags):
        return "patient"
    by_study = (manifest.id_field or column) not in ("", "series")
    return "study" if by_study or any(len({*own}) > 1 for own in bags) else "series"


def build_catalogue(
    items: Sequence[ListedItem],
    classes: tuple[str, ...],
    unit: Literal["HU", "grey"],
    notes: tuple[str, ...],
    group: Group = "patient",
    **input_facts: object,
) -> Catalogue:
    """Return the catalogue of items that have their labels and pseudonyms, in their order."""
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
        notes=notes,
        amounts=tuple(classes[k] for k, values in enumerate(columns) if {*values} - {None, 0, 1}),
        checksum=hash_samples(samples, [item.content for item in items]),
        group=group,
        identities=tuple(make_identity(item.names, item.fingerprints) for item in items),
        input_facts=input_facts,
    )


def explain_missing_patients(advice: str) -> DataWarning:
    """Return the note for data whose single images are split."""
    return DataWarning(
        codes.PATIENT_IDENTITY,
        "no patients are named, so single images are split; if several are of one patient, scores"
        f" are optimistic: {advice}",
    )
