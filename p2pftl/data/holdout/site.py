"""List and split the data of one site that does not see the data of the others."""

from __future__ import annotations

import hmac
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Catalogue, DataSource, Identity, Sample, Shard, SiteSource
from p2pftl.data.findings import DataWarning
from p2pftl.data.holdout.shards import MIN_TRAINING_IMAGES, check_one_part_each
from p2pftl.data.patients import merge_keys
from p2pftl.data.split import group_by_patient, majority_label

_PARTS = ("train", "val", "test")


@dataclass
class _Group:
    """Samples that must be in one part, as they share a patient or an image.

    Attributes:
        rows: their positions in the catalogue
        draw: keyed hash of their patient, in [0, 1)
        is_new: whether none of them was in a part before
    """

    rows: list[int]
    draw: float
    part: str
    is_new: bool


def get_declared_classes(source: DataSource) -> tuple[str, ...]:
    """Return what `Catalogue.classes` is at every site, without reading a file.

    Raises:
        ScenarioError: E128 if the source cannot be used at a site or declares too few classes, E124
            if it declares one twice
    """
    source = _require_site_source(source)
    classes = source.get_declared_classes()
    key = "data.targets" if source.targets else f"data.{source.classes_key}"
    if len(classes) < (1 if source.targets or source.has_masks else 2):
        raise ScenarioError(
            codes.CONFLICTING_SETTINGS,
            f"a site sees only its own data, so the scenario must name all {source.classes_key}",
            where=key,
            fix=f"add {key}, the same for all sites",
        )
    if len(set(classes)) < len(classes):
        raise ScenarioError(codes.DUPLICATE_NAME, "has a name twice", where=key, fix="keep one")
    return classes


def list_site_samples(source: DataSource, seed: int) -> Catalogue:
    """List the samples of one site, with labels numbered by the declared classes.

    A declared class that the site lacks gives a note.

    Raises:
        ScenarioError: see `get_declared_classes`
        DataError: E333 for a class that is not declared, and the errors of the source
    """
    declared = get_declared_classes(source)
    source = replace(_require_site_source(source), at_site=True)
    catalogue = source.list_samples({}, seed)
    if catalogue.classes != declared:
        problem = "the data source gives other classes than it declares, or another order"
        fix = f"expected: {', '.join(declared)}"
        raise DataError(codes.INVALID_LABEL, problem, where=f"data.{source.classes_key}", fix=fix)
    present = source.find_present_classes(catalogue.samples)
    if missing := [name for number, name in enumerate(declared) if number not in present]:
        note = DataWarning(
            codes.TOO_FEW_CLASSES, f"this site has no example of {', '.join(missing)}"
        )
        return replace(catalogue, notes=(*catalogue.notes, str(note)))
    return catalogue


def split_site(
    catalogue: Catalogue,
    key: bytes,
    test: float,
    validation: float,
    earlier: Mapping[str, str],
    *,
    is_stratified: bool = False,
) -> tuple[Shard, dict[str, str]]:
    """Divide the samples of one site so that what was trained on never gets into the test set.

    A new patient gets a part by a keyed hash, and keeps it. One that would be in two parts goes to
    training. `Sample.split` counts as in `split_into_shards`.

    Args:
        catalogue: from `list_site_samples`
        key: secret of the site
        test: expected fraction of the patients for the test set
        validation: expected fraction of the other patients for validation
        earlier: the record that the last call returned; empty at first
        is_stratified: whether a first split follows the fractions in each class.

    Returns:
        The shard, and the record: keyed hash of each patient and image so far -> its part.

    Raises:
        DataError: E304 (too few patients or images), E306 (a patient in two parts, a trained image
            marked as test, or the record of another key)
    """
    samples = catalogue.samples
    identities = catalogue.identities
    if len(identities) != len(samples):
        raise ValueError("the catalogue has no identities; use list_site_samples")
    patients = group_by_patient(samples)
    check_one_part_each(patients)
    record = _open_record(earlier, key)
    images = [[_sign(key, b"image", image) for image in own.images] for own in identities]
    marks = [
        [*(_sign(key, b"patient", name) for name in own.patient), *hashes]
        for own, hashes in zip(identities, images, strict=True)
    ]
    parts = [sample.split if sample.split in ("val", "test") else "" for sample in samples]
    fixed = set(parts) - {""}
    record |= {
        m: "val" for own, part in zip(marks, parts, strict=True) if part == "val" for m in own
    }
    test = test * ("test" not in fixed)
    validation = validation * ("val" not in fixed)
    groups = []
    for rows in _link_rows([sample.patient for sample in samples], marks, parts):
        # the least name, not the least draw, which would favour the test set
        name = min((identities[row].patient or identities[row].images)[0] for row in rows)
        draw = _draw(key, name)
        drawn = _choose_part(draw, test, validation)
        known = {record[mark] for row in rows for mark in marks[row] if mark in record}
        part = next((p for p in _PARTS if (known or {drawn}) == {p} and p not in fixed), "train")
        groups.append(_Group(rows, draw, part, not known))
    if is_stratified and all(group.is_new for group in groups):
        labels = [majority_label([samples[row] for row in group.rows]) for group in groups]
        _stratify(groups, labels, ((1 - test) * (1 - validation), (1 - test) * validation, test))
    _fill_parts(groups, test > 0, validation > 0)
    for group in groups:
        for row in group.rows:
            parts[row] = group.part
            record |= dict.fromkeys(marks[row], group.part)
    for row, sample in enumerate(samples):
        if sample.split == "test":
            record |= {mark: "test" for mark in marks[row] if mark not in record}
    _check_untrained([images[row] for row, part in enumerate(parts) if part == "test"], record)
    part_of = {sample.patient: part for sample, part in zip(samples, parts, strict=True)}
    train, held_out, tested = (
        tuple(sample for name, own in patients.items() if part_of[name] == part for sample in own)
        for part in _PARTS
    )
    shard = Shard(train, held_out, tested, own_test=tested)
    _check_sizes(shard, test > 0, bool(earlier))
    return shard, dict(sorted(record.items()))  # so that the order tells nothing


def split_site_independently(
    catalogue: Catalogue, key: bytes, test: float, validation: float, earlier: Mapping[str, str]
) -> tuple[Shard, dict[str, str]]:
    """Split the samples of one site so that no patient moves another into or out of training.

    Differential privacy requires this independence. The split is therefore not stratified, and
    the validation and test sets of a small site can be empty. Held-out patients are in no release,
    so they can be left out if one of their images was used in an earlier part.

    The arguments and the result are those of `split_site`.

    Raises:
        DataError: E304 (no training patient), E306 (a patient in two parts, or the record of
            another key)
    """
    patients = group_by_patient(catalogue.samples)
    check_one_part_each(patients)
    identities = catalogue.map_identities()
    record = _open_record(earlier, key)

    # Choose the part of each patient from that patient's own names and table rows.
    parts = {}
    marks = {}
    for patient, samples in patients.items():
        own = [identities[sample] for sample in samples]
        names = {_sign(key, b"patient", name) for one in own for name in one.patient}
        images = {_sign(key, b"image", image) for one in own for image in one.images}
        known = {record[mark] for mark in names or images if mark in record}
        draw = _draw(key, min((one.patient or one.images)[0] for one in own))
        given = max(sample.split for sample in samples)
        parts[patient] = _choose_own_part(given, known, draw, test, validation)
        marks[patient] = names | images

    # Record the parts, training first, and leave out the patients who would leak between parts.
    members: dict[str, list[Sequence[Sample]]] = {part: [] for part in _PARTS}
    for rank, part in enumerate(_PARTS):
        for patient in (patient for patient in patients if parts[patient] == part):
            if not any(record.get(mark) in _PARTS[:rank] for mark in marks[patient]):
                members[part].append(patients[patient])
                record |= dict.fromkeys(marks[patient], part)

    train, held_out, tested = (_join_distinct(members[part], identities) for part in _PARTS)
    if not train:
        problem = "no patient of this site was drawn for training"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data", fix="add patients")
    return Shard(train, held_out, tested, own_test=tested), dict(sorted(record.items()))


def _choose_own_part(
    given: str, known: Collection[str], draw: float, test: float, validation: float
) -> str:
    """Return a patient's part from the table (`given`), earlier splits (`known`) or the draw."""
    if given in ("val", "test"):
        return given
    if given == "train":  # the table excludes this patient from the test set
        known = [part for part in known if part != "test"]
        test = 0.0
    if known:
        return min(known, key=_PARTS.index)
    return _choose_part(draw, test, validation)


def _join_distinct(
    patients: Sequence[Sequence[Sample]], identities: Mapping[Sample, Identity]
) -> tuple[Sample, ...]:
    """Concatenate the patients' samples, and count exact copies of a patient once.

    Copies with the same images and labels contribute equally, so it does not matter which stays.
    """
    distinct: dict[object, Sequence[Sample]] = {}
    for samples in patients:
        content = Counter((identities[s].images, s.label, s.targets, s.covariates) for s in samples)
        distinct.setdefault(frozenset(content.items()), samples)
    return tuple(sample for samples in distinct.values() for sample in samples)


def _draw(key: bytes, name: bytes) -> float:
    """Return a uniform number in [0, 1) from a keyed hash of a patient's name."""
    return int(_sign(key, b"draw", name)[:12], 16) / 16**12


def _choose_part(draw: float, test: float, validation: float) -> str:
    if draw < test:
        return "test"
    if draw < test + (1 - test) * validation:
        return "val"
    return "train"


def _sign(key: bytes, purpose: bytes, content: bytes) -> str:
    return hmac.digest(key, purpose + b" " + content, "sha256")[:16].hex()


def _open_record(earlier: Mapping[str, str], key: bytes) -> dict[str, str]:
    """Return a copy of the record, with an entry that tells whether it is of this key."""
    proof = _sign(key, b"key", b"")
    if earlier and proof not in earlier:
        problem = "the record of the earlier split was made with another key"
        fix = "restore the key of the site, or start again without the record and the models"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
    return {**earlier, proof: "train"}


def _link_rows(
    patients: Sequence[str], marks: Sequence[Sequence[str]], parts: Sequence[str]
) -> list[list[int]]:
    """Group the rows that have no part yet and are linked by a patient or a keyed hash."""
    owners = [patient for patient, own in zip(patients, marks, strict=True) for _ in own]
    merged = merge_keys(owners, [mark for own in marks for mark in own])
    roots = dict(zip(owners, merged, strict=True))
    groups: dict[str, list[int]] = defaultdict(list)
    for row, patient in enumerate(patients):
        if not parts[row]:
            groups[roots[patient]].append(row)
    return list(groups.values())


def _stratify(groups: Sequence[_Group], labels: Sequence[int], shares: Sequence[float]) -> None:
    """Give the groups of each class, in random order, to the part that is most below its share."""
    owed = dict.fromkeys(_PARTS, 0.0)
    for _, group in sorted(zip(labels, groups, strict=True), key=lambda one: (one[0], one[1].draw)):
        owed = {part: owed[part] + share for part, share in zip(_PARTS, shares, strict=True)}
        group.part = max(owed, key=owed.__getitem__)
        owed[group.part] -= 1


def _fill_parts(groups: Sequence[_Group], needs_test: bool, needs_validation: bool) -> None:
    """Move groups so that no part of a small site is too small. Only new ones are held out."""
    ordered = sorted(groups, key=lambda group: group.draw)

    def count_spare(parts: Collection[str]) -> int:
        return sum(len(g.rows) for g in ordered if g.part in parts) - MIN_TRAINING_IMAGES

    def release(part: str, others: Collection[str]) -> None:
        spare = count_spare(others)
        for group in reversed(ordered):
            if spare < 0 and group.part == part and (group.is_new or part == "val"):
                group.part, spare = "train", spare + len(group.rows)

    def hold_out_one(part: str, others: Collection[str]) -> None:
        spare = count_spare(others)
        free = [g for g in ordered if g.is_new and g.part in others and len(g.rows) <= spare]
        if free and all(group.part != part for group in ordered):
            free[0].part = part

    release("test", ("train", "val"))
    if needs_test:
        hold_out_one("test", ("train", "val"))
    release("val", ("train",))
    if needs_validation and sum(group.part != "test" for group in ordered) >= 3:
        hold_out_one("val", ("train",))


def _check_untrained(tested: Sequence[Sequence[str]], record: Mapping[str, str]) -> None:
    """Check that the keyed hashes of the images of each test sample were in no other part."""
    if count := sum(any(record[image] != "test" for image in own) for own in tested):
        raise DataError(
            codes.PATIENT_IDENTITY,
            f"the test set has {format_count(count, 'image')} of earlier training or validation",
            where="data",
            fix="undo the change of the column split or the fold; mark only new patients as test",
        )


def _check_sizes(shard: Shard, needs_test: bool, was_split: bool) -> None:
    if len(shard.train) < MIN_TRAINING_IMAGES or (needs_test and not shard.test):
        raise DataError(
            codes.TOO_FEW_PATIENTS,
            f"this site has {len(shard.train)} training and {len(shard.test)} test images; at least"
            f" {MIN_TRAINING_IMAGES} and {int(needs_test)} are needed",
            where="data",
            fix="add patients"
            + "; with data.block add whole blocks, or files that sort last" * was_split,
        )


def _require_site_source(source: DataSource) -> SiteSource:
    if not isinstance(source, SiteSource):
        problem = "this data source cannot be used at a site that sees only its own files"
        fix = "use images, dicom, npz, labelled_volumes, volumes, dicom_boxes or coco_boxes"
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="data.use", fix=fix)
    return source
