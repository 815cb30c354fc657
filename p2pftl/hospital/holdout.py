"""List and split the data of one live site, without access to the other sites' data.

A site's data grow between training runs. A fresh random split each time would move patients that a
model has trained on into the test set. The split therefore persists:

- A *part* is "train", "val" or "test".
- A patient's *draw* is a number in [0, 1), derived from the patient's identifier and the site's
  secret key. The draw selects the part of a new patient.
- A *mark* is a keyed hash (HMAC) of a patient identifier or of an image fingerprint.
- The *record* maps every mark seen so far to its part. The caller stores the record and passes it
  to the next split.

Example: with test = 0.2 and validation = 0.1, draws below 0.2 go to "test", and draws below 0.2 +
0.8 x 0.1 = 0.28 go to "val". Three patients with the draws 0.05, 0.25 and 0.7 go to "test", "val"
and "train". If the third patient's images reappear under a new id, their marks still keep them out
of the test set.

Invariants: an image that was used for training never enters the test set, and the record holds no
identifier in plain text.

`split_site` also adjusts the parts for small sites and class balance. `split_site_independently`
does not, because differential privacy requires that no patient affects whether another patient is
trained on.
"""

import hmac
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Catalogue, DataSource, Sample, Shard, SiteSource
from p2pftl.data.findings import DataWarning
from p2pftl.data.holdout.private_shards import PARTS, choose_own_part, choose_part
from p2pftl.data.holdout.shards import MIN_TRAINING_IMAGES, check_one_split_per_patient
from p2pftl.data.holdout.stratify import draw_test_patients, draw_validation_patients
from p2pftl.data.patients import merge_linked_patient_keys
from p2pftl.data.split import group_by_patient, majority_label

# Fewer new patients keep their own draws, because rounding would bias every small batch alike.
MIN_STRATIFIED_BATCH = 20


@dataclass
class _Group:
    """Samples that share a patient or an image, and so must stay together in a split.

    Attributes:
        rows: indices of the samples in the catalogue
        draw: keyed hash of the patient, in [0, 1)
        is_new: whether none of the samples occurred in an earlier split
    """

    rows: list[int]
    draw: float
    part: str
    is_new: bool


def get_declared_classes(source: DataSource) -> tuple[str, ...]:
    """Return the class names that the scenario declares for all sites, without reading files.

    Raises:
        ScenarioError: E128 if the source cannot be used at a site or declares too few classes, E124
            if it declares a class twice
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
        problem = "a class or target name is listed twice"
        raise ScenarioError(codes.DUPLICATE_NAME, problem, where=key, fix="remove the duplicate")
    return classes


def list_site_samples(source: DataSource, seed: int) -> Catalogue:
    """List the samples of one site, with labels numbered by the declared classes.

    A warning is added if the site has no example of a declared class.

    Raises:
        ScenarioError: see `get_declared_classes`
        DataError: E333 for a class that is not declared, and the errors of the source
    """
    declared = get_declared_classes(source)
    source = _require_site_source(source)
    # The names of the faulty files would outlive the withdrawal of their patients.
    catalogue = replace(source.list_samples({}, seed), faults=b"")
    if not source.independent_patients:
        catalogue = _drop_test_copies(catalogue)
    if catalogue.classes != declared:
        problem = "the data source's classes differ from its declared classes in name or order"
        fix = f"expected: {', '.join(declared)}"
        raise DataError(codes.INVALID_LABEL, problem, where=f"data.{source.classes_key}", fix=fix)
    present = source.find_present_classes(catalogue.samples)
    if missing := [name for number, name in enumerate(declared) if number not in present]:
        warning = DataWarning(
            codes.TOO_FEW_CLASSES, f"this site has no example of {', '.join(missing)}"
        )
        return replace(catalogue, notes=(*catalogue.notes, str(warning)))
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
    """Split a site's samples so that earlier training data never enter the test set.

    A new patient is assigned to a part by a keyed hash, and stays there. A patient who would be in
    two parts goes to training. `Sample.split` is honoured as in `split_into_shards`.

    Args:
        catalogue: from `list_site_samples`
        key: the site's secret key
        test: expected fraction of the patients for the test set
        validation: expected fraction of the other patients for validation
        earlier: the record returned by the previous call, or empty for the first split
        is_stratified: whether the fractions apply within each class. This holds for the first
            split, and whenever `MIN_STRATIFIED_BATCH` or more patients are added.

    Returns:
        The shard, and the record that maps the keyed hash of each patient and image to its part.

    Raises:
        DataError: E304 (too few patients or images), E306 (a patient in two parts, a training image
            marked as test, or a record made with another key)
    """
    samples = catalogue.samples
    identities = catalogue.identities
    if len(identities) != len(samples):
        raise ValueError("the catalogue has no identities (sample hashes); use list_site_samples")
    patients = group_by_patient(samples)
    check_one_split_per_patient(patients)
    record = _open_record(earlier, key)
    # Compute the marks of each sample: keyed hashes of its patient and its images.
    images = [[_sign(key, b"image", image) for image in own.images] for own in identities]
    marks = [
        [*(_sign(key, b"patient", name) for name in own.patient), *hashes]
        for own, hashes in zip(identities, images, strict=True)
    ]
    # If the data source defines a validation or test set, no patients are drawn for that part.
    parts = [sample.split if sample.split in ("val", "test") else "" for sample in samples]
    fixed = set(parts) - {""}
    record |= {
        m: "val" for own, part in zip(marks, parts, strict=True) if part == "val" for m in own
    }
    if "test" in fixed:
        test = 0.0
    if "val" in fixed:
        validation = 0.0
    # Each group of linked samples keeps its recorded part, or draws a part if it is new.
    groups = []
    owners = [sample.patient for sample in samples]
    if catalogue.copy_groups:
        owners = merge_linked_patient_keys(owners, catalogue.copy_groups)
    for rows in _link_rows(owners, marks, parts):
        # Use the smallest name. Using the smallest draw would favour the test set.
        name = min((identities[row].patient or identities[row].images)[0] for row in rows)
        draw = _draw(key, name)
        drawn = choose_part(draw, test, validation)
        known = {record[mark] for row in rows for mark in marks[row] if mark in record}
        part = next((p for p in PARTS if (known or {drawn}) == {p} and p not in fixed), "train")
        groups.append(_Group(rows, draw, part, not known))
    # Balance the classes of the new patients, and make sure that no part is too small.
    new_groups = [group for group in groups if group.is_new]
    if is_stratified and len(new_groups) >= min(len(groups), MIN_STRATIFIED_BATCH):
        _stratify(new_groups, samples, test, validation)
    _fill_parts(groups, test > 0, validation > 0)
    # Record the result. A test flag from the data source never overwrites an earlier entry.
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
        for part in PARTS
    )
    shard = Shard(train, held_out, tested, own_test=tested)
    _check_sizes(shard, test > 0, bool(earlier))
    return shard, dict(sorted(record.items()))  # sorted, so that the order reveals nothing


def split_site_independently(
    catalogue: Catalogue,
    key: bytes,
    test: float,
    validation: float,
    earlier: Mapping[str, str],
    *,
    releases_test: bool = False,
) -> tuple[Shard, dict[str, str]]:
    """Split a site's data into train, val and test, assigning each patient independently.

    Differential privacy requires this independence. The split is therefore not stratified, and
    the validation and test sets of a small site can be empty. A held-out patient who has an image
    of an earlier part is left out, but only from a part that is not released.

    With `releases_test`, the scores of the test patients are released. The other arguments and the
    result are those of `split_site`.

    Raises:
        DataError: E304 (no training patient), E306 (a patient in two parts, or a record made with
            another key)
    """
    patients = group_by_patient(catalogue.samples)
    check_one_split_per_patient(patients)
    identities = catalogue.map_identities()
    record = _open_record(earlier, key)

    # Choose the part of each patient from that patient's own names and table rows.
    chosen = defaultdict(list)
    for samples in patients.values():
        own = [identities[sample] for sample in samples]
        images = {_sign(key, b"image", image) for one in own for image in one.images}
        names = {_sign(key, b"patient", name) for one in own for name in one.patient} or images
        known = {record[mark] for mark in names if mark in record}
        draw = _draw(key, min((one.patient or one.images)[0] for one in own))
        part = choose_own_part(samples[0].split, known, draw, test, validation)
        if known.isdisjoint(PARTS[: PARTS.index(part)]):
            chosen[part].append((samples, names | images))
    # Record the parts, training first. A mark stays in the earliest part that it was in.
    members: dict[str, list[Sample]] = {part: [] for part in PARTS}
    for rank, part in enumerate(PARTS):
        for samples, marks in chosen[part]:
            leaked = {mark for mark in marks if record.get(mark) in PARTS[:rank]}
            record |= dict.fromkeys(marks - leaked, part)
            if not leaked or (part == "test" and releases_test):
                members[part] += samples
    train, held_out, tested = (tuple(members[part]) for part in PARTS)
    if not train:
        problem = "after the random split, no patient of this site was drawn for training"
        raise DataError(codes.TOO_FEW_PATIENTS, problem, where="data", fix="add patients")
    return Shard(train, held_out, tested, own_test=tested), dict(sorted(record.items()))


def find_recorded_parts(images: Iterable[bytes], key: bytes, record: Mapping[str, str]) -> set[str]:
    """Return the parts in which a site has used images with these fingerprints."""
    marks = (_sign(key, b"image", image) for image in images)
    return {record[mark] for mark in marks if mark in record}


def _drop_test_copies(catalogue: Catalogue) -> Catalogue:
    """Drop the test images that are also in train or val, as the record has one part for each."""
    identities = catalogue.map_identities().items()
    trained = {own.images for sample, own in identities if sample.split != "test"}
    copies = {one for one, own in identities if one.split == "test" and own.images in trained}
    if not copies:
        return catalogue
    problem = "left out: test images that are also in train or val"
    note = DataWarning(codes.DUPLICATE_IMAGE, problem, len(copies), len(identities), "images")
    kept = catalogue.select_samples([sample not in copies for sample in catalogue.samples])
    return replace(kept, notes=(str(note), *kept.notes))


def _draw(key: bytes, name: bytes) -> float:
    """Return a uniform number in [0, 1) from a keyed hash of a patient's name."""
    return int(_sign(key, b"draw", name)[:12], 16) / 16**12


def _sign(key: bytes, purpose: bytes, content: bytes) -> str:
    return hmac.digest(key, purpose + b" " + content, "sha256")[:16].hex()


def _open_record(earlier: Mapping[str, str], key: bytes) -> dict[str, str]:
    """Copy the record of earlier data splits, checking that the site's key is unchanged."""
    proof = _sign(key, b"key", b"")
    if earlier and proof not in earlier:
        problem = (
            "the record of the earlier training/test split was made with another key of this site"
        )
        fix = "restore the key of the site, or start again without the record and the models"
        raise DataError(codes.PATIENT_IDENTITY, problem, where="data", fix=fix)
    return {**earlier, proof: "train"}


def _link_rows(
    patients: Sequence[str], marks: Sequence[Sequence[str]], parts: Sequence[str]
) -> list[list[int]]:
    """Group the unassigned samples that share a patient or an image hash."""
    owners = [patient for patient, own in zip(patients, marks, strict=True) for _ in own]
    merged = merge_linked_patient_keys(owners, [mark for own in marks for mark in own])
    roots = dict(zip(owners, merged, strict=True))
    groups: dict[str, list[int]] = defaultdict(list)
    for row, patient in enumerate(patients):
        if not parts[row]:
            groups[roots[patient]].append(row)
    return list(groups.values())


def _stratify(
    groups: Sequence[_Group], samples: Sequence[Sample], test: float, validation: float
) -> None:
    """Assign patient groups to train, val and test, stratified by class."""
    shuffled = {str(group.rows[0]): group for group in sorted(groups, key=lambda one: one.draw)}
    labels = {
        key: majority_label([samples[row] for row in group.rows]) for key, group in shuffled.items()
    }
    tested = draw_test_patients({"": labels}, test)
    test_classes = [labels.pop(key) for key in tested]
    held_out = draw_validation_patients(labels, validation, test_classes, {})
    parts = dict.fromkeys(tested, "test") | dict.fromkeys(held_out, "val")
    for key, group in shuffled.items():
        group.part = parts.get(key, "train")


def _fill_parts(groups: Sequence[_Group], needs_test: bool, needs_validation: bool) -> None:
    """Move patient groups so that a small site has training, validation and test data.

    Only new groups can be moved out of training.
    """
    ordered = sorted(groups, key=lambda group: group.draw)

    def count_spare_images(parts: Collection[str]) -> int:
        """Count the images in the given splits beyond the minimum needed for training."""
        return sum(len(g.rows) for g in ordered if g.part in parts) - MIN_TRAINING_IMAGES

    def move_to_training(part: str, others: Collection[str]) -> None:
        """Move held-out patients to the training set while there are too few images to train."""
        spare = count_spare_images(others)
        for group in reversed(ordered):
            if spare < 0 and group.part == part and (group.is_new or part == "val"):
                group.part = "train"
                spare += len(group.rows)

    def hold_out_one_group(part: str, others: Collection[str]) -> None:
        """Give an empty validation or test set one new patient group, if one can be spared."""
        spare = count_spare_images(others)
        free = [g for g in ordered if g.is_new and g.part in others and len(g.rows) <= spare]
        if free and all(group.part != part for group in ordered):
            free[0].part = part

    move_to_training("test", ("train", "val"))
    if needs_test:
        hold_out_one_group("test", ("train", "val"))
    move_to_training("val", ("train",))
    if needs_validation and sum(group.part != "test" for group in ordered) >= 3:
        hold_out_one_group("val", ("train",))


def _check_untrained(tested: Sequence[Sequence[str]], record: Mapping[str, str]) -> None:
    """Raise E306 if a test image was used for training or validation earlier."""
    if count := sum(any(record[image] != "test" for image in own) for own in tested):
        raise DataError(
            codes.PATIENT_IDENTITY,
            f"the test set has {format_count(count, 'image')} from earlier training or "
            "validation at this site, which would inflate the test scores",
            where="data",
            fix="undo the change of the column split or the fold; mark only new patients as test",
        )


def _check_sizes(shard: Shard, needs_test: bool, was_split: bool) -> None:
    if len(shard.train) < MIN_TRAINING_IMAGES or (needs_test and not shard.test):
        fix = "add patients"
        if was_split:
            fix += "; with data.block add whole blocks, or files that sort last"
        raise DataError(
            codes.TOO_FEW_PATIENTS,
            f"this site has {len(shard.train)} training and {len(shard.test)} test images; at least"
            f" {MIN_TRAINING_IMAGES} and {int(needs_test)} are needed",
            where="data",
            fix=fix,
        )


def _require_site_source(source: DataSource) -> SiteSource:
    if not isinstance(source, SiteSource):
        problem = "this data source cannot be used at a site that sees only its own files"
        fix = "use a source of files, such as images, dicom, volumes or coco_boxes"
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="data.use", fix=fix)
    return source
