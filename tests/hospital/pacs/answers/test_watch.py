"""Sent answers are compared with later labels, and a failing model stops."""

import json
import operator
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from pydicom import dcmread

from p2pftl.core.errors import UsageError
from p2pftl.data.sources.boxes import DicomBoxes
from p2pftl.hospital.pacs.answer_scores import LabelledAnswer, score_answers
from p2pftl.hospital.pacs.intake.labels import LabelWatcher
from p2pftl.hospital.pacs.intake.withdrawal import withdraw_patient
from p2pftl.hospital.pacs.models import (
    explain_promotion_blocker,
    get_serving_model,
    is_at_chance,
    pin_model,
    read_validations,
    serve_model,
)
from p2pftl.hospital.pacs.site_link import LiveScannerLink
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.training_data import select_series
from p2pftl.hospital.pacs.watch.history import read_labelled_answers, summarize_answers
from p2pftl.hospital.pacs.watch.masks import score_new_masks
from p2pftl.hospital.pacs.watch.stops import AnswerWatch
from tests.support.cases import slow
from tests.support.hospital.answering import (
    TWIN,
    LoggedStore,
    Trained,
    take_for_proven,
    write_images,
)
from tests.support.hospital.ledgers import make_site
from tests.support.hospital.pacs_results import answer_all, read_values
from tests.support.hospital.pacs_studies import ANSWERS, make_mask, make_series, open_bench
from tests.support.hospital.site_link import add_to_cohort, read_keys, run_cycle

Models = Callable[[str], Trained]


def store_validation(store: StudyStore, model: str) -> None:
    """Record that a model was right for 45 of 50 validation patients of each class."""
    scores = dict.fromkeys(("recall of 'a'", "recall of 'b'", "AUROC"), (45, 50))
    sql = "REPLACE INTO validations VALUES (?, ?, ?, this_experiment())"
    store.query(sql, TWIN, model, json.dumps(scores))


def send(store: StudyStore, model: str, numbers: Iterable[int]) -> None:
    with store.transaction():
        store_validation(store, model)
        for k in numbers:
            key = f"{k}"
            row = key, f"study{k}", f"patient{k}", TWIN
            store.query("INSERT INTO series VALUES (?, ?, ?, ?, 1, 0, 0, 'complete')", *row)
            add_to_cohort(store, key)
            sql = "INSERT INTO answers VALUES (?, ?, 1, ?, ?, 'sent', 0, 0)"
            store.query(sql, key, key, model, k)
            sql = "INSERT INTO predictions VALUES (?, ?, 'class', ?, '', this_experiment())"
            store.query(sql, key, key, json.dumps({"label": "ab"[k % 2]}))


def label(site: LoggedStore, numbers: Iterable[int], *, agrees: bool) -> tuple[str, bool]:
    """Label answers, let a new watch judge them as after a restart, and return what serves."""
    with site.store.transaction():
        for k in numbers:
            cells = json.dumps({"label": ("ab" if agrees else "ba")[k % 2]})
            site.store.query("REPLACE INTO labels VALUES (?, ?, this_experiment())", f"{k}", cells)
    AnswerWatch(site.store, TWIN, site.say).judge(1000.0)
    return get_serving_model(site.store, TWIN)


@pytest.fixture
def model(logged_store: LoggedStore, trained: Models) -> Trained:
    logged_store.serve(trained("classifier"))
    return trained("classifier")


def test_contradicted_pinned_model_stops_until_labels_are_corrected(
    logged_store: LoggedStore, model: Trained
) -> None:
    store = logged_store.store
    pin_model(store, TWIN)
    send(store, model.hash, range(161))
    store.query("UPDATE answers SET state = 'queued' WHERE uid = '160'")
    assert label(logged_store, range(100), agrees=True) == (model.hash, True)
    assert label(logged_store, range(100, 160), agrees=False) == ("", False)
    assert logged_store.list_states()[-1] == "void"
    points = summarize_answers(read_labelled_answers(store, TWIN)).points
    assert (points[0].score, points[-1].score, points[-1].trivial) == (1, 0, 0.5)
    with pytest.raises(UsageError):
        pin_model(store, TWIN, model.hash)
    assert label(logged_store, range(100, 160), agrees=True) == (model.hash, True)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("agrees", [True, False])
def test_detector_that_marks_every_scan_stops_only_if_the_label_table_contradicts_its_scores(
    logged_store: LoggedStore, model: Trained, tmp_path: Path, agrees: bool
) -> None:
    store = logged_store.store
    send(store, model.hash, range(60))
    lines = ["StudyInstanceUID,label"]
    for k in range(60):
        content = json.dumps({"score": 0.6 + 0.3 * (k % 2)})
        sql = "UPDATE predictions SET kind = 'boxes', content = ? WHERE uid = ?"
        store.query(sql, content, f"{k}")
        study = store.pseudonymize_uid(f"1.2.{k}")
        store.query("UPDATE series SET study = ? WHERE key = ?", study, f"{k}")
        lines.append(f"1.2.{k},{'Lesion' if k % 2 == agrees else 'no lesion'}")
    (tmp_path / "labels.csv").write_text("\n".join(lines))
    watcher = LabelWatcher(tmp_path / "labels.csv", DicomBoxes(".", "."), logged_store.say)
    for now in (0, 1):
        watcher.poll(store, now)
    AnswerWatch(store, TWIN, logged_store.say).judge(1000.0)
    assert summarize_answers(read_labelled_answers(store, TWIN)).points[-1].score == agrees
    assert bool(get_serving_model(store, TWIN)[0]) == agrees


def test_stop_outlasts_withdrawals_deleted_labels_and_new_offers(
    logged_store: LoggedStore, model: Trained, tmp_path: Path
) -> None:
    store = logged_store.store
    send(store, model.hash, range(120))
    label(logged_store, range(60), agrees=True)
    label(logged_store, range(60, 120), agrees=False)
    withdraw_patient(store, "patient119")
    assert len(store.query("SELECT 1 FROM predictions")) == 119
    store.query("DELETE FROM labels")
    assert label(logged_store, range(60), agrees=True) == ("", False)
    successor = model.change(tmp_path, 1.01)
    assert not logged_store.offer(model, take_for_proven)
    assert not logged_store.offer(successor, take_for_proven)
    pin_model(store, TWIN, successor.hash)
    assert label(logged_store, range(60, 119), agrees=False) == (successor.hash, True)


def test_missed_rare_class_stops_model_until_its_labels_are_corrected_and_not_if_deleted(
    logged_store: LoggedStore, model: Trained
) -> None:
    store = logged_store.store
    send(store, model.hash, range(400))
    healthy = range(0, 400, 2)  # the model has named the class "a" for all of them
    missed = healthy[100::10]
    assert label(logged_store, {*healthy} - {*missed}, agrees=True)[0] == model.hash
    assert label(logged_store, missed, agrees=False)[0] == ""
    assert "recall of 'b' is 0.00 for the last 10 patients" in logged_store.lines[-1]
    for k in missed:
        store.query("DELETE FROM labels WHERE key = ?", f"{k}")
    assert label(logged_store, [], agrees=True)[0] == ""
    assert label(logged_store, missed, agrees=True)[0] == model.hash


def test_deleting_the_good_record_of_an_unvalidated_model_lifts_no_stop(
    logged_store: LoggedStore, model: Trained
) -> None:
    store = logged_store.store
    send(store, model.hash, range(260))
    store.query("DELETE FROM validations")
    label(logged_store, [*range(200), *range(200, 260, 3)], agrees=True)
    assert label(logged_store, [k for k in range(200, 260) if k % 3 != 2], agrees=False)[0] == ""
    store.query("DELETE FROM labels WHERE CAST(key AS INTEGER) < 200")
    assert label(logged_store, [], agrees=True)[0] == ""


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("value", "named"), [(1e-30, "lesion"), (1.0, "clear")])
def test_validation_recall_is_measured_at_threshold_of_the_answers(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, value: float, named: str
) -> None:
    threshold = {"value": value, "positive": 1, "rule": "fixed"}
    model = trained("classifier").change(tmp_path, threshold=threshold)
    logged_store.serve(model)
    logged_store.receive("key", write_images(tmp_path / "images"))
    assert read_values(dcmread(*answer_all(logged_store)))["Class"] == named
    validation = read_validations(logged_store.store, TWIN)[model.hash]
    for name in ("clear", "lesion"):
        assert validation[f"recall of '{name}'"] == [4 if name == named else 0, 4]


@pytest.mark.parametrize("has_answered", [False, True])
def test_more_validation_patients_change_the_bar_only_until_a_model_answers(
    logged_store: LoggedStore, trained: Models, has_answered: bool
) -> None:
    model = trained("classifier")
    logged_store.offer(replace(model, samples=()))
    send(logged_store.store, model.hash, range(has_answered))
    before = read_validations(logged_store.store, TWIN)
    logged_store.offer(model)
    assert (read_validations(logged_store.store, TWIN) == before) == has_answered


def test_stop_by_later_labels_changes_nothing_that_sealed_twin_sees(
    logged_store: LoggedStore, model: Trained
) -> None:
    send(logged_store.store, model.hash, range(70))
    label(logged_store, range(10), agrees=True)
    with closing(logged_store.open_store()) as own:
        link = LiveScannerLink(TWIN, own, read_keys, 1, by_mask=False)
        cohort = select_series(own, TWIN, by_mask=False)
        link.restrict_to_sealed_cohort(frozenset(one.digest for one in cohort))
        run_cycle(link)
        before = link.save_state(), link.device_status
        assert label(logged_store, range(10, 70), agrees=False) == ("", False)
        assert not link.check_for_new_studies()
        assert not link.load_studies()
        assert (link.save_state(), link.device_status) == before


def test_failure_of_earlier_model_does_not_stop_its_successor(
    logged_store: LoggedStore, model: Trained
) -> None:
    send(logged_store.store, "earlier", range(60))
    assert label(logged_store, range(60), agrees=False) == (model.hash, False)
    assert is_at_chance(logged_store.store, TWIN, "earlier")


def test_models_that_replace_each_other_quickly_are_judged_together(
    logged_store: LoggedStore, model: Trained
) -> None:
    for start in range(0, 60, 10):
        send(logged_store.store, f"model{start}", range(start, start + 10))
    assert label(logged_store, range(60), agrees=False) == ("", False)


def test_earlier_model_that_shares_a_failure_is_stopped_and_lifted_with_its_successor(
    logged_store: LoggedStore, model: Trained
) -> None:
    store = logged_store.store
    send(store, "earlier", range(8))
    send(store, model.hash, range(8, 16))
    assert label(logged_store, range(16), agrees=False) == ("", False)
    assert is_at_chance(store, TWIN, "earlier")
    assert label(logged_store, range(16), agrees=True)[0] == model.hash
    assert not is_at_chance(store, TWIN, "earlier")


def test_labels_of_another_experiment_do_not_judge_answers(logged_store: LoggedStore) -> None:
    send(logged_store.store, "model", [0])
    with closing(StudyStore(logged_store.store.site, b"secret", "next")) as other:
        add_to_cohort(other, "0")
        other.query("INSERT INTO labels VALUES ('0', ?, 'next')", '{"label": "b"}')
        assert not read_labelled_answers(other, TWIN)
    assert not read_labelled_answers(logged_store.store, TWIN)


@pytest.mark.parametrize("kind", ["classifier", *map(slow, ("regression", "multilabel"))])
def test_watch_reads_the_values_that_were_sent(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, kind: str
) -> None:
    store = logged_store.store
    logged_store.serve(trained(kind))
    logged_store.receive("key", write_images(tmp_path / "images"))
    sent = read_values(dcmread(*answer_all(logged_store)))
    cells = {"label": "clear", "mm": "3.0", "b": "0.0", "a": "1.0"}
    store.query("INSERT INTO labels VALUES ('key', ?, '')", json.dumps(cells))
    assert not read_labelled_answers(store, TWIN)
    store.query("UPDATE answers SET state = 'sent'")
    (found,) = read_labelled_answers(store, TWIN)
    if kind == "classifier":
        assert (found.answer, found.truth) == (sent["Class"], "clear")
    elif kind == "regression":
        assert (found.answer[0], found.truth) == (pytest.approx(sent["mm"], 1e-3), 3)
    else:
        assert found.answer == pytest.approx([sent["p(a)"], sent["p(b)"]], 1e-3)
        assert found.truth == [1, 0]
    other = {"classifier": "lesion", "regression": 200.0, "multilabel": [0, 1]}[kind]
    later = score_answers([found, found._replace(patient="other", truth=other)])
    assert later.keys() == read_validations(store, TWIN)[found.model].keys()


@pytest.mark.slow
def test_sent_segmentation_is_scored_while_it_has_a_mask(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    store = logged_store.store
    source: Any = trained("segmentation").source
    logged_store.serve(trained("segmentation"))

    def score() -> list[LabelledAnswer]:
        score_new_masks(store, TWIN, source, operator.call, logged_store.say)
        assert not logged_store.lines
        return read_labelled_answers(store, TWIN)

    with open_bench(store.site, source, key=b"secret", answers=ANSWERS) as bench:
        bench.receive(images := make_series())
        bench.work()
        answer_all(logged_store)
        store.query("UPDATE answers SET state = 'sent'")
        assert not score()
        bench.receive([make_mask("seg", images, ["liver", "other"], tmp_path / "mask")])
        bench.work()
    (found,) = score()
    assert 0 < found.truth < found.answer <= 1
    ((title, (total, count)),) = read_validations(store, TWIN)[found.model].items()
    assert total / count == pytest.approx(score_answers([found])[title].values[0], abs=0.3)
    store.query("DELETE FROM masks")
    assert not score()


@pytest.mark.parametrize("is_lifted", [False, True])
@pytest.mark.parametrize("in_backup", ["bad", "older"])
def test_restored_index_keeps_a_stop_unless_it_was_lifted(
    tmp_path: Path, in_backup: str, is_lifted: bool
) -> None:
    site = make_site(tmp_path / "site")
    logged = LoggedStore(site.open_store)
    with closing(logged.store) as store:
        serve_model(store, TWIN, in_backup, is_pinned=True)
        backup = store.serialize()
        serve_model(store, TWIN, "bad", is_pinned=True)
        send(store, "bad", range(40))
        label(logged, range(40), agrees=False)
        assert "site pin" not in explain_promotion_blocker(store, TWIN, "bad")
        label(logged, range(40), agrees=is_lifted)
    (store.folder / "index.sqlite").write_bytes(backup)
    with closing(site.open_store()) as store:
        AnswerWatch(store, TWIN, logged.say).judge(2000.0)
        assert get_serving_model(store, TWIN)[0] == (in_backup if is_lifted else "")
        assert is_at_chance(store, TWIN, "bad") != is_lifted
        assert ("site pin" in explain_promotion_blocker(store, TWIN, "bad")) != is_lifted
