"""Clean the items of any data source that reads files.

A source only finds and reads its items. `FileSource.list_samples` applies all rules that compare
one item with another. With `independent_patients`, no patient may change the key, label or part of
another, so patients who share an image are only counted.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping

from p2pftl.core import codes
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, SiteSource
from p2pftl.data.dicom.folder import COPY
from p2pftl.data.findings import SkipReason, summarize_skip_reasons
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.sources.conflicts import (
    drop_conflicting_copies,
    drop_test_copies,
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
    pseudonymize_patients,
    unify_label_spellings,
)
from p2pftl.data.sources.table_patients import unify_patient_ids

_KEPT_COPY = SkipReason(
    codes.DUPLICATE_IMAGE, "are copies of others, and stay with them in the split"
)
_FOREIGN_COPY = SkipReason(COPY.code, f"{COPY.text} under another id; the two count as one patient")
_UNMERGED_COPY = SkipReason(
    codes.DUPLICATE_IMAGE,
    "belong to a patient id that shares images with another id. Differential privacy protects"
    " each id separately, so give one person only one id",
)


class FileSource(SiteSource):
    """Base of the data sources that read images or volumes from files."""

    @abstractmethod
    def find_items(self) -> Listing:
        """Find and decode the images or volumes, and record the faults of single files."""

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """Find the items, unify labels and patients, resolve conflicts, and group near copies.

        Raises:
            DataError: E301 without usable items, E302, E305, E306, E333, and those of `find_items`
        """
        listing = self.find_items()
        notes = listing.notes
        self._unify_names(listing)
        self._resolve_copies(listing)
        listing.arrange_items()
        listing.items = keep_one_split_per_patient(listing.items, notes, listing.unit)
        notes.raise_collected_errors()
        if not listing.items:
            raise notes.make_no_usable_data_error(listing.unit.removesuffix("s"), listing.where)
        classes = listing.assign_labels(self)
        if listing.manifest:
            notes.findings += group_into_bags(
                listing.items, listing.manifest, has_blocks=listing.has_blocks
            )
        catalogue = build_catalogue(listing, classes, "grey" if self.is_grey else "HU")
        return group_near_copies(catalogue, [item.signature for item in listing.items], self)

    def _unify_names(self, listing: Listing) -> None:
        """Give each patient and each class one name, and drop the undeclared classes."""
        notes = listing.notes
        if listing.names_patients:
            unify_patient_ids(
                listing.items,
                notes,
                independent=self.independent_patients,
                dicom_ids=listing.dicom_ids,
                sites=listing.sites,
            )
        if listing.classes is None:
            notes.findings += unify_label_spellings(listing.items, self, listing.unit)
            listing.items = drop_undeclared_classes(listing.items, self, notes, listing.unit)
        keys = [item.patient for item in listing.items]
        keys = merge_linked_patient_keys(keys, [item.dicom_patient for item in listing.items])
        for item, key in zip(listing.items, keys, strict=True):
            item.patient = key

    def _resolve_copies(self, listing: Listing) -> None:
        """Apply the listing's `CopyRule`, and give patients who share an image one pseudonym."""
        found = listing.items
        notes = listing.notes
        if listing.copies is CopyRule.REPORT:
            if self.at_site:  # a site's saved split puts an image into only one part
                listing.items = drop_test_copies(found, notes, listing.unit)
            report_conflicting_labels(listing.items, notes, listing.unit)
            return
        listing.items = drop_conflicting_copies(
            found,
            notes,
            listing.unit,
            same_patient=listing.copies is CopyRule.KEEP_IF_SAME_PATIENT,
            within_patients=self.independent_patients,
        )
        originals = self._find_originals(listing.items)
        if listing.copies is CopyRule.DROP:
            listing.items = [item for item in listing.items if item not in originals]
            for copy, original in originals.items():
                reason = COPY if copy.patient == original.patient else _FOREIGN_COPY
                notes.reasons[listing.unit].append(reason)
        else:
            notes.reasons[listing.unit] += [_KEPT_COPY] * len(originals)
        # The dropped copies are included, because they link the patients who share them.
        linked = pseudonymize_patients(found, merge=not self.independent_patients)
        if self.independent_patients:
            reasons = [_UNMERGED_COPY] * linked
            notes.findings += summarize_skip_reasons(reasons, len(found), listing.unit)

    def _find_originals(self, items: list[ListedItem]) -> dict[ListedItem, ListedItem]:
        """Map each item that repeats an image of an earlier item to that item."""
        firsts: dict[tuple[str, bytes], ListedItem] = {}
        originals = {}
        for item in items:
            scope = item.patient if self.independent_patients else ""
            for fingerprint in filter(None, item.fingerprints):
                first = firsts.setdefault((scope, fingerprint), item)
                if first is not item:
                    originals[item] = first
        return originals
