"""Clean the items of any data source that reads files.

A source only finds and reads its items. `FileSource.list_samples` applies all rules that compare
one item with another. With `independent_patients`, it applies them to one patient at a time, see
`by_patient`.
"""

from abc import abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, SiteSource
from p2pftl.data.dicom.folder import COPY
from p2pftl.data.files import is_stray_file
from p2pftl.data.findings import SkipReason, WarningCollector
from p2pftl.data.import_record import (
    check_table_is_current,
    is_imported,
    list_unlisted_files,
    read_import_record,
)
from p2pftl.data.manifest import NOT_IN_TABLE
from p2pftl.data.path_names import normalise_path
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.sources import by_patient
from p2pftl.data.sources.conflicts import (
    drop_conflicting_copies,
    drop_undeclared_classes,
    keep_one_split_per_patient,
    report_conflicting_labels,
)
from p2pftl.data.sources.copy_groups import group_near_copies
from p2pftl.data.sources.listing import (
    CopyRule,
    ListedItem,
    Listing,
    build_catalogue,
    group_into_bags,
    join_split_groups,
    pseudonymize_patients,
    unify_label_spellings,
    unify_site_spellings,
)
from p2pftl.data.sources.table_patients import unify_patient_ids

_KEPT_COPY = SkipReason(
    codes.DUPLICATE_IMAGE, "are copies of others, and stay with them in the split"
)
_FOREIGN_COPY = SkipReason(COPY.code, f"{COPY.text} under another id")


class FileSource(SiteSource):
    """Base of the data sources that read images or volumes from files."""

    @abstractmethod
    def find_items(self) -> Listing:
        """Find and decode the images or volumes, and record the faults of single files.

        An item must depend only on its own row, its files and the settings. If one row does affect
        another, record one of `WarningCollector.objections`.
        """

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """Find the items, unify labels and patients, resolve conflicts, and group near copies.

        Raises:
            DataError: E301 without usable items, E305, E306, E333, E337 for an outdated table, and
                those of `find_items`
        """
        self._check_table_is_current()
        if self.independent_patients:
            by_patient.refuse_blocks(getattr(self, "block", None))
            return self._list_each_patient(self.find_items())
        listing = self.find_items()
        notes = listing.notes
        self._unify_names(listing)
        found = listing.items
        self._resolve_copies(listing)
        if listing.copies is not CopyRule.REPORT:
            # The dropped copies are included, because they link the blocks that share them.
            pseudonymize_patients(found, listing.group)
        listing.arrange_items()
        listing.items = keep_one_split_per_patient(listing.items, notes, listing.unit)
        if listing.group != "patient":
            join_split_groups(listing)
        notes.raise_collected_errors()
        if not listing.items:
            raise notes.make_no_usable_data_error(listing.unit.removesuffix("s"), listing.where)
        classes = listing.assign_labels(self)
        if listing.manifest:
            notes.findings += group_into_bags(
                listing.items, listing.manifest, has_blocks=listing.has_blocks
            )
        return self._build_catalogue(listing, classes)

    def _check_table_is_current(self) -> None:
        keys = vars(self)
        table = keys.get("manifest") or keys.get("annotations")
        # After a seal, a change in one patient's line must not stop the release of the others.
        if table and self.needs_current_table and self.visible_files is None:
            root = normalise_path(keys.get("path") or Path(table).parent)
            check_table_is_current(table, root)

    def _may_need_guess(self, table: str) -> bool:
        """Return whether a table has passed neither the importer nor the checks before a seal."""
        return self.visible_files is None and not is_imported(table)

    def _count_unlisted_files(
        self, table: str, root: Path, listed: Iterable[Path], notes: WarningCollector
    ) -> None:
        """Warn about the files that a table lacks, unless the importer has left them out."""
        if self.visible_files is not None:  # the seal counts the files that came later
            return
        files = [file for file in self.list_files(root) if not is_stray_file(file)]
        ignored = (root / name for name in read_import_record(table).ignored)
        count = len(list_unlisted_files(files, {*listed, *ignored}))
        notes.add_counted_warning(NOT_IN_TABLE.code, NOT_IN_TABLE.text, count, len(files), "files")

    def _list_each_patient(self, listing: Listing) -> Catalogue:
        """Clean each patient alone. What compares patients gives only warnings and objections."""
        notes = listing.notes
        classes = listing.classes
        if classes is None:
            # The spellings that the other patients prefer must not relabel an item.
            copies = replace(listing, items=[*map(replace, listing.items)])
            notes.findings += unify_label_spellings(
                copies.items, self.get_declared_classes(), listing.unit
            )
            classes = self.get_declared_classes() or copies.assign_labels(self)
        kept = set()
        for own in by_patient.group_by_key(listing):
            kept.update(self._clean_patient(replace(listing, items=own), classes))
        listing.items = [item for item in listing.items if item in kept]
        notes.raise_collected_errors()
        objection = by_patient.find_objection(listing, self)
        if not listing.items:
            thing = listing.unit.removesuffix("s")
            raise objection or notes.make_no_usable_data_error(thing, listing.where)
        if listing.copies is not CopyRule.REPORT:
            by_patient.replace_keys_by_pseudonyms(listing.items)
        listing.arrange_items()
        if listing.manifest:
            by_patient.form_bags(listing.items, listing.manifest)
        return replace(self._build_catalogue(listing, classes), objection=objection)

    def _clean_patient(self, own: Listing, classes: tuple[str, ...]) -> list[ListedItem]:
        """Label one patient's items and resolve their conflicts. The notes are only written."""
        notes = own.notes
        if own.classes is None and not self.targets:
            unify_label_spellings(own.items, classes, own.unit)
            declared = drop_undeclared_classes(own.items, self, notes, own.unit)
            own.items = [item for item in declared if item.class_name in classes]
            for item in own.items:
                item.label = classes.index(item.class_name)
        unify_site_spellings(own.items)
        self._resolve_copies(own)
        return keep_one_split_per_patient(own.items, notes, own.unit)

    def _build_catalogue(self, listing: Listing, classes: tuple[str, ...]) -> Catalogue:
        catalogue = build_catalogue(listing, classes, "grey" if self.is_grey else "HU")
        return group_near_copies(catalogue, [item.signature for item in listing.items], self)

    def _unify_names(self, listing: Listing) -> None:
        """Give each patient and each class one name, and drop the undeclared classes."""
        notes = listing.notes
        unify_site_spellings(listing.items)
        if listing.names_patients:
            unify_patient_ids(
                listing.items,
                notes,
                dicom_ids=listing.dicom_ids,
                sites=listing.sites,
            )
        if listing.classes is None:
            notes.findings += unify_label_spellings(
                listing.items, self.get_declared_classes(), listing.unit
            )
            listing.items = drop_undeclared_classes(listing.items, self, notes, listing.unit)
        keys = [item.patient for item in listing.items]
        keys = merge_linked_patient_keys(keys, [item.dicom_patient for item in listing.items])
        for item, key in zip(listing.items, keys, strict=True):
            item.patient = key

    def _resolve_copies(self, listing: Listing) -> None:
        """Apply the listing's `CopyRule`."""
        found = listing.items
        notes = listing.notes
        if listing.copies is CopyRule.REPORT:
            report_conflicting_labels(listing.items, notes, listing.unit)
            return
        listing.items = drop_conflicting_copies(
            found,
            notes,
            listing.unit,
            same_patient=listing.names_patients and listing.copies is CopyRule.KEEP,
        )
        originals = self._find_originals(listing.items)
        if listing.copies is CopyRule.DROP:
            listing.items = [item for item in listing.items if item not in originals]
            for copy, original in originals.items():
                reason = COPY if copy.patient == original.patient else _FOREIGN_COPY
                notes.reasons[listing.unit].append(reason)
        else:
            # `group_near_copies` reports the copies that two stated patients share.
            notes.reasons[listing.unit] += [
                _KEPT_COPY
                for copy, original in originals.items()
                if listing.group != "patient" or copy.patient == original.patient
            ]

    def _find_originals(self, items: list[ListedItem]) -> dict[ListedItem, ListedItem]:
        """Map each item that repeats an image of an earlier item to that item."""
        firsts: dict[bytes, ListedItem] = {}
        originals = {}
        for item in items:
            for fingerprint in filter(None, item.fingerprints):
                first = firsts.setdefault(fingerprint, item)
                if first is not item:
                    originals[item] = first
        return originals
