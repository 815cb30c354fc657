"""Give an experiment the received studies, labels and masks of another experiment."""

import json
from collections.abc import Iterator
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError, UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.dicom.slice_file import open_slices
from p2pftl.hospital.pacs.intake.completion import choose_series, save_series_choice
from p2pftl.hospital.pacs.intake.rules import IntakeRules, read_intake_rules, save_intake_rules
from p2pftl.hospital.pacs.store import StudyStore

_STUDIES = "SELECT DISTINCT study FROM series JOIN selections ON series = key WHERE experiment = ?"
_IMAGES = """
SELECT twin, series, instance, fits FROM series JOIN matches ON series = key
WHERE study = ? AND experiment = ?"""


def reuse_received_studies(store: StudyStore, earlier: str, source: DicomSource) -> list[str]:
    """Add the stored DICOM studies and labels of an earlier experiment to the current one.

    The series are selected again by `source`. Labels come last, so that a running twin does not
    start on a part of the cohort. Calling this again completes an interrupted call.

    The current experiment is the one that `store` was opened for.

    Returns:
        Notes for the operator.

    Raises:
        UsageError: E613 if `data.series` needs texts that de-identification has removed
    """
    rules = IntakeRules.from_source(source)
    old_rules = read_intake_rules(store, earlier)
    notes = []
    if old_rules:
        _check_text_conditions(rules, old_rules)
    elif _reads_description(rules):
        notes.append("description and phase cannot be checked again: the earlier verdicts stand")
    if expired := store.query(f"{_STUDIES} AND state = 'expired'", earlier):
        notes.append(f"studies with expired images, to be pulled or sent again: {len(expired):,}")
    save_intake_rules(store, source)
    for (study,) in store.query(_STUDIES, earlier):
        _select_study(store, study, earlier, rules)
    with store.transaction():
        if source.has_masks:
            notes += _copy_masks(store, earlier, rules, old_rules)
        else:
            notes += _copy_labels(store, earlier, source)
    return notes


def _reads_description(rules: IntakeRules) -> bool:
    return bool(rules.series.description or rules.series.phase)


def _check_text_conditions(rules: IntakeRules, old_rules: IntakeRules) -> None:
    """Check that new series selection rules can be applied to de-identified images.

    Raises:
        UsageError: E613 if changed rules need descriptions that the stored images lack
    """
    conditions = replace(rules.series, pick="all"), rules.kernels
    old_conditions = replace(old_rules.series, pick="all"), old_rules.kernels
    if _reads_description(rules) and conditions != old_conditions:
        problem = "data.series has changed, and the stored images lack the description it needs"
        fix = "fetch the studies with p2pftl site pull, or send them again"
        raise UsageError(codes.INVALID_OPTIONS, problem, fix=fix)


def _select_study(store: StudyStore, study: str, earlier: str, rules: IntakeRules) -> None:
    """Add one stored study to this experiment, and record which series meet its criteria."""
    # Reading headers is slow, so it happens before the index is locked.
    matches = list(_match_stored_images(store, study, earlier, rules))
    with store.transaction():
        for instance, fits in matches:  # an image that was deleted meanwhile has no row
            store.query(
                "INSERT OR IGNORE INTO matches SELECT series, key, ?, this_experiment()"
                " FROM instances WHERE key = ?",
                *(fits, instance),
            )
        store.query(
            "INSERT OR IGNORE INTO selections SELECT key, 0, 0, '', this_experiment()"
            " FROM series JOIN selections ON series = key WHERE study = ? AND experiment = ?",
            *(study, earlier),
        )
        rows = store.query("SELECT * FROM series WHERE study = ?", study)
        states = {row["key"]: row["state"] for row in rows}
        chosen = choose_series(store, store.experiment, rows, states)
        save_series_choice(store, store.experiment, chosen)


def _match_stored_images(
    store: StudyStore, study: str, earlier: str, rules: IntakeRules
) -> Iterator[tuple[str, bool]]:
    """Check each stored image of a study against an experiment's series selection rules.

    This yields the key of each de-identified image, and whether it meets the rules.
    """
    without_texts = replace(rules, series=replace(rules.series, description=None, phase=None))
    for twin, series, instance, fitted in store.query(_IMAGES, study, earlier):
        try:
            with open_slices(store.studies / twin / series / f"{instance}.dcm", "") as (slices, _):
                fits = without_texts.matches_image(slices)
        except DataError:  # its patient was withdrawn just now
            continue
        yield instance, fits and (fitted or not _reads_description(rules))


def _copy_labels(store: StudyStore, earlier: str, source: DicomSource) -> list[str]:
    """Copy an earlier experiment's labels that fit this experiment's classes or targets.

    Returns:
        A note that counts the other labels, if there are any.
    """
    store.query(
        "INSERT OR IGNORE INTO label_details SELECT key, keyword, pseudonym, this_experiment()"
        " FROM label_details WHERE experiment = ? AND key NOT IN (SELECT key FROM own_labels)",
        earlier,
    )
    unfit = 0
    for table in ("labels", "cohort_labels"):
        for key, cells, _ in store.query(f"SELECT * FROM {table} WHERE experiment = ?", earlier):
            if values := _convert_label(json.loads(cells), source):
                sql = f"INSERT OR IGNORE INTO {table} VALUES (?, ?, this_experiment())"
                store.query(sql, key, json.dumps(values))
            else:
                unfit += 1
    return [f"{format_count(unfit, 'label')} of other classes or targets left out"] if unfit else []


def _convert_label(cells: dict[str, str], source: DicomSource) -> dict[str, str]:
    """Reduce a stored label to the classes or targets that the new experiment uses.

    Returns:
        The label values that `source` reads, or {} if there are none.
    """
    if source.targets:
        values = {name: cells.get(name, "") for name in source.targets}
        return values if any(values.values()) else {}
    return cells if cells.get("label") in source.get_declared_classes() else {}


def _copy_masks(
    store: StudyStore, earlier: str, rules: IntakeRules, old_rules: IntakeRules | None
) -> list[str]:
    """Copy an earlier experiment's segmentation masks to this experiment.

    Nothing is copied if de-identification has removed names that this experiment needs.
    """
    if old_rules and not rules.structures.items() <= old_rules.structures.items():
        return ["the masks were stored for other structures: pull or send them again"]
    store.query(
        "INSERT OR IGNORE INTO masks SELECT key, series, patient, arrived, this_experiment()"
        " FROM masks WHERE experiment = ?",
        earlier,
    )
    return [] if old_rules else ["masks keep only the structures that were wanted on arrival"]
