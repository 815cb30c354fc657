"""Clean the items of any data source that reads files.

A source only finds and reads its items. `FileSource.list_samples` applies all rules that compare
one item with another. With `independent_patients`, it gets one patient at a time, see
`by_patient`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.class_names import unify_spellings
from p2pftl.data.cohort import Catalogue, SiteSource
from p2pftl.data.dicom.folder import COPY
from p2pftl.data.files import natural_sort_key
from p2pftl.data.findings import SkipReason, WarningCollector
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.sources import by_patient, name_groups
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
    unify_site_spellings,
)
from p2pftl.data.sources.table_patients import unify_patient_ids

_KEPT_COPY = SkipReason(
    codes.DUPLICATE_IMAGE, "are copies of others, and stay with them in the split"
)
_FOREIGN_COPY = SkipReason(COPY.code, f"{COPY.text} under another id; the two count as one patient")


class FileSource(SiteSource):
    """Base of the data sources that read images or volumes from files."""

    @abstractmethod
    def find_items(self) -> Listing:
        """Find and decode the images or volumes, and record the faults of single files."""

    @abstractmethod
    def divide_by_patient(self, classes: tuple[str, ...]) -> by_patient.Division:
        """Return a reader for each patient's key, which holds only that patient's input.

        Raises:
            DataError: E165 or E306 if the input cannot be divided
        """

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        """Find the items, unify labels and patients, resolve conflicts, and group near copies.

        Raises:
            DataError: E301 without usable items, E302, E305, E306, E333, and those of `find_items`
        """
        pattern = name_groups.read_group_pattern(self)
        listing = self.find_items()
        if pattern:
            name_groups.group_by_names(listing, pattern)
        if self.independent_patients:
            return self._list_each_patient(listing, pattern)
        if pattern and not self.at_site:  # a site's split must not change when files are added
            name_groups.discard_leaking_split(listing)
        notes = listing.notes
        self._unify_names(listing)
        found = listing.items
        self._resolve_copies(listing)
        if listing.copies is not CopyRule.REPORT:
            # The dropped copies are included, because they link the patients who share them.
            pseudonymize_patients(found)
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
        return self._build_catalogue(listing, classes)

    def _list_each_patient(
        self, survey: Listing, pattern: name_groups.GroupPattern | None
    ) -> Catalogue:
        """Read and clean each patient alone. The survey only gives warnings and objections."""
        notes = survey.notes
        classes = self._name_classes_of_survey(survey)
        division = self.divide_by_patient(classes)
        readers = {key: own for key, own in division.items() if not isinstance(own, DataError)}
        keys = sorted(readers, key=lambda key: (natural_sort_key(key), key))
        patients = [own for key in keys if (own := by_patient.read_patient(key, readers[key]))]
        if pattern:
            patients = name_groups.join_separate_listings(patients, pattern)
        items = [item for own in patients for item in self._clean_patient(own, classes, notes)]
        by_patient.sort_like_survey(items, survey)
        notes.raise_collected_errors()
        listing = replace(survey, items=items)
        objection = next((own for own in division.values() if isinstance(own, DataError)), None)
        objection = by_patient.object_to_guessed_table(notes.findings) or objection
        try:
            by_patient.check_readings_agree(survey, patients)
            by_patient.check_patients_are_distinct(listing, self)
            by_patient.check_classes_are_common(listing, self)
        except DataError as error:
            objection = objection or error.with_traceback(None)
        if not items:
            thing = survey.unit.removesuffix("s")
            raise objection or notes.make_no_usable_data_error(thing, survey.where)
        by_patient.number_bags(items)
        if survey.copies is not CopyRule.REPORT:
            by_patient.replace_keys_by_pseudonyms(items)
        return replace(self._build_catalogue(listing, classes), objection=objection)

    def _name_classes_of_survey(self, survey: Listing) -> tuple[str, ...]:
        """Return the declared classes or else those of the data, and warn about spellings."""
        if survey.classes is not None:
            return survey.classes
        survey.notes.findings += unify_label_spellings(survey.items, self, survey.unit)
        return self.get_declared_classes() or survey.assign_labels(self)

    def _clean_patient(
        self, found: Listing, classes: tuple[str, ...], notes: WarningCollector
    ) -> list[ListedItem]:
        """Label one patient's items, resolve their conflicts and form their bags.

        Faults are written to `notes`, which is not read.
        """
        own = replace(found, notes=notes)
        if own.classes is None and not self.targets:
            names = [item.class_name for item in own.items]
            names, _ = unify_spellings(names, [""] * len(names), classes, own.unit)
            for item, name in zip(own.items, names, strict=True):
                item.class_name = name
            declared = drop_undeclared_classes(own.items, self, notes, own.unit)
            own.items = [item for item in declared if item.class_name in classes]
            for item in own.items:
                item.label = classes.index(item.class_name)
        unify_site_spellings(own.items)
        self._resolve_copies(own)
        own.items = keep_one_split_per_patient(own.items, notes, own.unit)
        own.notes = WarningCollector()  # the survey gives the warnings of the next step
        own.arrange_items()
        if own.manifest:
            group_into_bags(own.items, own.manifest, has_blocks=False)
        return own.items

    def _build_catalogue(self, listing: Listing, classes: tuple[str, ...]) -> Catalogue:
        catalogue = build_catalogue(listing, classes, "grey" if self.is_grey else "HU")
        if not self.at_site:  # there the list would outlive the withdrawal of a patient
            catalogue = replace(catalogue, fault_list=listing.notes.save_skipped_files())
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
            notes.findings += unify_label_spellings(listing.items, self, listing.unit)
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
            if self.at_site:  # a site's saved split puts an image into only one part
                listing.items = drop_test_copies(found, notes, listing.unit)
            report_conflicting_labels(listing.items, notes, listing.unit)
            return
        listing.items = drop_conflicting_copies(
            found,
            notes,
            listing.unit,
            same_patient=listing.copies is CopyRule.KEEP_IF_SAME_PATIENT,
        )
        originals = self._find_originals(listing.items)
        if listing.copies is CopyRule.DROP:
            listing.items = [item for item in listing.items if item not in originals]
            for copy, original in originals.items():
                reason = COPY if copy.patient == original.patient else _FOREIGN_COPY
                notes.reasons[listing.unit].append(reason)
        else:
            notes.reasons[listing.unit] += [_KEPT_COPY] * len(originals)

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
