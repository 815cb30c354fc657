"""Find images whose labels, parts or patients contradict each other.

A function that drops items records its faults in a `WarningCollector`, and returns the items that
remain under the setting `broken: skip`.
"""

from collections.abc import Sequence

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.data.cohort import SiteSource
from p2pftl.data.faults import Fault, summarize_faults
from p2pftl.data.findings import SkipReason, Unit, WarningCollector
from p2pftl.data.grouping import collect_values, group_by
from p2pftl.data.sources.listing import ListedItem

# The earliest part is kept, because a model may already have been trained on its images.
_PART_ORDER = ("train", "", "val", "test")
_DOUBTFUL_LABEL = SkipReason(
    codes.DUPLICATE_IMAGE, "left out: the same image occurs with different labels"
)
_KEPT_DOUBTFUL_LABEL = SkipReason(
    codes.DUPLICATE_IMAGE, "are used although the same image occurs with different labels"
)


def drop_undeclared_classes(
    items: Sequence[ListedItem], source: SiteSource, notes: WarningCollector, unit: Unit
) -> list[ListedItem]:
    """Drop the data items whose label is not among the scenario's declared classes.

    The error E333 is recorded for each.

    Raises:
        DataError: E333 for such items, if `source.refuses_undeclared_classes` is set
    """
    classes = source.get_declared_classes()
    if source.targets or not classes:
        return [*items]
    faults = []
    for item in items:
        if item.class_name not in classes:
            problem = "the label is not one of the declared classes"
            fix = suggest_name(item.class_name, classes)
            error = DataError(codes.INVALID_LABEL, problem, where=item.where, fix=fix)
            notes.record_fault(unit, error, file=item.file)
            faults.append(Fault(error))
    if faults and source.refuses_undeclared_classes:
        raise summarize_faults(faults)
    return [item for item in items if item.class_name in classes]


def drop_conflicting_copies(
    items: Sequence[ListedItem],
    notes: WarningCollector,
    unit: Unit,
    *,
    same_patient: bool,
) -> list[ListedItem]:
    """Drop duplicate images whose labels, splits or patients contradict each other.

    If the labels differ, none can be trusted. All copies are then dropped, with the other images
    of their manifest rows. Otherwise one copy stays, in training if possible.

    Each conflict is recorded as the error E305.

    Args:
        same_patient: whether the manifest must name the same patient for all copies
    """
    doubtful: set[object] = set()
    dropped: set[ListedItem] = set()
    for group in group_by(items, lambda item: tuple(item.fingerprints)).values():
        first, *copies = sorted(group, key=_rank_part)
        labels_differ = len({_get_label(item) for item in group}) > 1
        if labels_differ:
            doubtful.update(item.row.where or item for item in group)
        for copy in copies:
            if differences := _list_differences(first, copy, same_patient):
                problem = f"the same image occurs twice, with a different {differences}"
                fix = f"see {first.where}; keep one of the two"
                error = DataError(codes.DUPLICATE_IMAGE, problem, where=copy.where, fix=fix)
                count = 0 if labels_differ else 1  # doubtful labels are counted below
                notes.record_fault(unit, error, count, file=copy.file, other_file=first.file)
                dropped.add(copy)
    trusted = [item for item in items if (item.row.where or item) not in doubtful]
    notes.reasons[unit] += [_DOUBTFUL_LABEL] * (len(items) - len(trusted))
    return [item for item in trusted if item not in dropped]


def report_conflicting_labels(
    items: Sequence[ListedItem], notes: WarningCollector, unit: Unit
) -> None:
    """Record the warning E305 for each image that also occurs with another label."""
    labels = collect_values((tuple(item.fingerprints), _get_label(item)) for item in items)
    count = sum(len(labels[tuple(item.fingerprints)]) > 1 for item in items)
    notes.reasons[unit] += [_KEPT_DOUBTFUL_LABEL] * count


def keep_one_split_per_patient(
    items: Sequence[ListedItem], notes: WarningCollector, unit: Unit
) -> list[ListedItem]:
    """Drop the images that would put one patient in several data splits.

    A patient stays in their first split of train, val and test. The error E306 is recorded for each
    dropped item.
    """
    firsts: dict[str, ListedItem] = {}
    for item in sorted(items, key=_rank_part):
        firsts.setdefault(item.patient, item)
    kept = []
    for item in items:
        first = firsts[item.patient]
        if item.row.split == first.row.split:
            kept.append(item)
            continue
        problem = (
            f"an image is in {item.row.split or 'no part'}, but its patient also has images in"
            f" {first.row.split or 'no part'}"
        )
        fix = f"see {first.where}; give all images of a patient the same split"
        error = DataError(codes.PATIENT_IDENTITY, problem, where=item.where, fix=fix)
        notes.record_fault(unit, error, file=item.file, other_file=first.file)
    return kept


def _get_label(item: ListedItem) -> object:
    return item.class_name, item.row.targets


def _rank_part(item: ListedItem) -> int:
    return _PART_ORDER.index(item.row.split)


def _list_differences(first: ListedItem, copy: ListedItem, same_patient: bool) -> str:
    """Name what differs between two entries of the same image, such as "class and split"."""
    differs = {
        "class": first.class_name != copy.class_name,
        "target value": first.row.targets != copy.row.targets,
        "split": first.row.split != copy.row.split,
        "patient": same_patient and first.patient != copy.patient,
    }
    return " and ".join(name for name in differs if differs[name])
