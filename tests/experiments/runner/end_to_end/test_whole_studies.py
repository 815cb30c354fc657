"""Learn from one label for each study, whose finding shows in few slices."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.audit.senders import load_audited_twins
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.scoring import score_model
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.gossip_lda.policy import LdaHead
from tests.support.data.hospital import make_slice, save
from tests.support.experiments.whole_studies import (
    STUDIES,
    read_scores,
    read_summary,
    train,
    write_archive,
    write_study,
)


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return write_archive(tmp_path_factory.mktemp("studies"), ("normal", "finding"))


@pytest.fixture(scope="module")
def run(data: dict[str, Any], tmp_path_factory: pytest.TempPathFactory) -> p2pftl.Run:
    return train(tmp_path_factory.mktemp("run"), data)


@pytest.mark.slow
def test_run_with_study_level_labels_evaluates_and_reports_per_study(run: p2pftl.Run) -> None:
    scores, evaluation = read_scores(run), read_summary(run)["evaluation"]
    assert (scores["images"], scores["auroc"][0], scores["accuracy"][0]) == (12, 1, 1)
    assert read_summary(run)["status"] == "done"
    assert evaluation["flow"]["test"]["labels"] == [6, 6]
    thresholds = evaluation["classifier"]["thresholds"].values()
    assert {one["positives"] + one["negatives"] for one in thresholds} == {1}
    assert (evaluation["unit"], evaluation["flow"]["test"]["cases"]) == ("study", 12)
    assert evaluation["pooling"].startswith("its key slices")
    report = (run.path / "report.html").read_text()
    assert "12 test studies" in report
    assert "chosen by cross-validation" in report


@pytest.mark.slow
def test_predict_returns_one_row_per_study_with_top_scoring_slices(
    run: p2pftl.Run, tmp_path: Path
) -> None:
    shown = {100: [], 101: [7, 8, 50, 60, 99], 102: range(40)}
    for study, numbers in shown.items():
        write_study(tmp_path, study, 100, dict.fromkeys(numbers, "finding"))
    table = run.twin("ct-01").predict(tmp_path)
    assert table["study"].tolist() == ["1.2.100", "1.2.101", "1.2.102"]
    assert table["prediction"].tolist() == ["normal", "finding", "finding"]
    frames = sorted(map(int, re.findall(r"101\.dcm frame (\d+)", table["key slices"][1])))
    assert frames == [8, 9, 51, 61, 100]
    by_patient = run.twin("ct-01").predict(tmp_path, by="patient")
    assert by_patient["p(finding)"].tolist() == table["p(finding)"].tolist()
    assert "patient" not in run.twin("ct-01").predict(tmp_path, by="image")


def test_predict_by_folder_warns_that_each_folder_must_hold_one_study(
    run: p2pftl.Run, tmp_path: Path
) -> None:
    write_study(tmp_path, 100, 2, {})
    model = load_model(run.path / "models/ct-01.safetensors")
    notes = [predict_files(model, [tmp_path], tmp_path, by).notes for by in ("folder", "study")]
    assert [any("each folder" in note for note in own) for own in notes] == [True, False]


@pytest.mark.slow
def test_study_prediction_applies_series_filter_from_training(
    data: dict[str, Any], tmp_path: Path
) -> None:
    series = {"kernel": ["B30f", "B70f"], "thickness": 5, "pick": "best"}
    model = train(tmp_path / "run", data | {"series": series}, rounds=1).twin("ct-01")
    write_study(tmp_path / "whole", 100, 20, {})
    bright = make_slice(np.pad(np.full((8, 8), 300), 4, constant_values=-1000), 100, 2)
    save(bright, tmp_path / "other/1.dcm")
    paths = tmp_path / "other", tmp_path / "whole"
    assert model.predict(*paths).equals(model.predict(tmp_path / "whole"))
    assert model.predict(*paths, by="series")["images"].tolist() == [1, 20]


@pytest.mark.slow
def test_saved_study_level_model_reproduces_test_loss_of_run(run: p2pftl.Run) -> None:
    model, plan = load_model(run.path / "models/ct-01.safetensors"), restore_plan(run.path)
    assert model.pooling is not None
    assert model.pooling.offsets[0] > 0  # the classes are finding and normal
    samples, source = plan.test_samples, plan.scenario.data.source
    table = run.twin("ct-01").predict(sorted({sample.file for sample in samples}))
    names = [("normal", "finding")[int(uid.split(".")[-1]) % 2] for uid in table["study"]]
    loss = -np.mean([np.log(table[f"p({name})"][k]) for k, name in enumerate(names)])
    assert loss == pytest.approx(read_summary(run)["twins"]["ct-01"]["test"]["loss"], abs=1e-5)
    assert score_model(model, source.read(samples), samples)[0] == 1


@pytest.mark.slow
def test_mean_wins_for_the_extent_of_a_finding_and_its_model_names_no_slices(
    tmp_path: Path,
) -> None:
    data = write_archive(tmp_path, ("normal", "finding"))
    for study in range(STUDIES):
        extent = 15 if study % 2 else 3
        write_study(tmp_path / "ct", study, 20, dict.fromkeys(range(extent), "finding"))
    run = train(tmp_path / "run", data)
    assert read_scores(run)["accuracy"][0] == 1
    assert read_summary(run)["evaluation"]["pooling"].startswith("the mean of all")
    table = run.twin("ct-01").predict(tmp_path / "ct/1.dcm", tmp_path / "ct/2.dcm")
    assert table["prediction"].tolist() == ["finding", "normal"]
    assert "key slices" not in table


SECURE = {"topology": {"use": "complete", "twins": 3}, "secure_aggregation": {"k": 3}}
ADAM = {"optimizer": "adam", "lr": 0.003, "epochs": 2}
VARIANTS = {
    "secure_sum": SECURE,
    "private": SECURE | {"privacy": {"epsilon": 50, "randomness": "seed"}},
    "groups_of_patients": {"knowledge": {"use": "lda", "min_patients": 6}},
    "trained_network": {"method": "fedavg", "rounds": 4, "training": ADAM},
    "server": {"method": "fedavg", "transfer": "head", "knowledge": "lda"},
}


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.slow
def test_study_level_labels_suffice_to_learn_a_finding(
    data: dict[str, Any], tmp_path: Path, variant: str
) -> None:
    if variant == "private":  # the noise hides what the mean leaves of a finding in one slice
        data = write_archive(tmp_path, ("normal", "finding"), everywhere=True)
    run = train(tmp_path / "run", data, **VARIANTS[variant])
    uses_mean = variant in ("secure_sum", "private", "server")
    assert (run.twin("ct-01").card["pooling"]["share"] == 1) == uses_mean
    planned_rule = restore_plan(run.path).to_plan_info()["data"]["pooling"]
    assert ("dilutes" in planned_rule) == uses_mean
    assert ("privacy" in planned_rule) == (variant == "private")
    assert ("secure sum" in planned_rule) == (variant == "secure_sum")
    # The mean dilutes a finding in one slice.
    assert read_summary(run)["mean"]["auroc"] >= (0.8 if uses_mean else 0.95)


@pytest.mark.slow
def test_twin_built_before_its_studies_arrive_uses_the_penalty_of_study_means(
    data: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"method": "gossip_exact", "transfer": "head", "knowledge": "lda", "rounds": 1}
    planned = train(tmp_path / "planned", data, **settings)
    extend_task = LdaHead.extend_task

    def extend_task_as_at_pacs_node(policy: LdaHead, task: Any, layout: Any, setup: Any) -> Any:
        return extend_task(policy, task, layout, replace(setup, has_study_labels=False))

    monkeypatch.setattr(LdaHead, "extend_task", extend_task_as_at_pacs_node)
    received = train(tmp_path / "received", data, **settings)
    study = data["path"] / "1.dcm"
    assert received.twin("ct-01").predict(study).equals(planned.twin("ct-01").predict(study))
    assert read_summary(received)["mean"] == read_summary(planned)["mean"]


@pytest.mark.slow
def test_closed_form_regression_works_where_a_split_has_no_images(
    data: dict[str, Any], tmp_path: Path
) -> None:
    """Neither the cloud nor an audited twin has validation images."""
    settings = {"method": "fedavg", "transfer": "head", "knowledge": "lda", "rounds": 1}
    data = data | {"targets": ["slices"]}
    run = train(tmp_path, data, task="regression", save_predictions=None, **settings)
    summary = read_summary(run)
    assert summary["cloud"]["test"]["r2"] == pytest.approx(summary["mean"]["r2"], abs=1e-4)
    assert dict(load_audited_twins(restore_plan(run.path), ["ct-01"])).keys() == {"ct-01"}


@pytest.mark.slow
def test_single_class_sites_jointly_learn_study_level_classifier(
    data: dict[str, Any], tmp_path: Path
) -> None:
    scores = read_scores(train(tmp_path, data | {"split": "one_class"}, rounds=4))
    assert scores["auroc"][0] == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("classes", "everywhere", "share"),
    [
        (("normal", "finding", "cyst"), False, 0.05),
        (("native", "contrast"), True, 0.05),  # the guess of the positive class is wrong
        (("native", "arterial", "venous"), True, 1),
    ],
)
def test_study_level_classifier_learns_multiclass_and_whole_series_labels(
    tmp_path: Path, classes: tuple[str, ...], everywhere: bool, share: float
) -> None:
    run = train(tmp_path / "run", write_archive(tmp_path, classes, everywhere=everywhere))
    assert read_scores(run)["accuracy"][0] == 1
    assert run.twin("ct-01").card["pooling"]["share"] == share
    assert ("key slices" in run.twin("ct-01").predict(tmp_path / "ct/1.dcm")) == (share < 1)
    assert read_summary(run)["evaluation"]["pooling"].startswith("the mean") == (share == 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "targets", "metric"),
    [
        ({"use": "multilabel", "key_slices": 1}, ["has_finding", "has_cyst"], "auroc"),
        ("regression", ["slices"], "r2"),
    ],
)
def test_closed_form_head_averages_slices_for_labels_and_values(
    tmp_path: Path, task: Any, targets: list[str], metric: str
) -> None:
    data = write_archive(tmp_path, "abc", everywhere=True) | {"targets": targets}
    model = {"backbone": "compact", "embedding": "stages"}
    run = train(tmp_path / "run", data, task=task, model=model, save_predictions=None)
    assert read_summary(run)["twins"]["ct-01"]["test"][metric] > 0.8
    assert run.twin("ct-01").card["pooling"]["share"] == 1


@pytest.mark.slow
def test_model_file_and_report_keep_the_pooling_rule_of_each_label(tmp_path: Path) -> None:
    data = write_archive(tmp_path, "ab") | {"targets": ["has_finding", "is_long"]}
    lines = ["StudyInstanceUID,has_finding,is_long"]
    for study in range(2 * STUDIES):
        has_finding, is_long = divmod(study % 4, 2)
        shown = dict.fromkeys(range(12 if is_long else 3), "cyst")
        write_study(tmp_path / "ct", study, 20, shown | ({17: "finding"} if has_finding else {}))
        lines.append(f"1.2.{study},{has_finding},{is_long}")
    data["manifest"].write_text("\n".join(lines))
    run = train(tmp_path / "run", data, task="multilabel", save_predictions=None)
    assert read_summary(run)["twins"]["ct-01"]["test"]["f1"] == 1
    assert run.twin("ct-01").card["pooling"]["averaged"] == [1]
    table = run.twin("ct-01").predict([tmp_path / f"ct/{study}.dcm" for study in range(4)])
    assert table["p(has_finding)"].round().tolist() == [0, 0, 1, 1]
    assert table["p(is_long)"].round().tolist() == [0, 1, 0, 1]
    assert re.findall(r"frame (\d+)", table["key slices"][3]) == ["18"]
    report = (run.path / "report.html").read_text()
    assert "has_finding, by its key slices" in report
    assert "is_long, by the mean" in report


@pytest.mark.slow
def test_multilabel_study_prediction_finds_top_slice_for_each_label(tmp_path: Path) -> None:
    data = write_archive(tmp_path, ("normal", "finding", "cyst"))
    settings = {"task": "multilabel", "method": "fedavg", "rounds": 8, "training": ADAM}
    data |= {"targets": ["has_finding", "has_cyst"]}
    run = train(tmp_path / "run", data, model="compact", save_predictions=None, **settings)
    assert read_summary(run)["twins"]["ct-01"]["test"]["auroc"] >= 0.95
    write_study(tmp_path / "new", 100, 20, {3: "finding", 11: "cyst"})
    (keys,) = run.twin("ct-01").predict(tmp_path / "new")["key slices"]
    assert sorted(re.findall(r"frame (\d+)", keys)) == ["12", "4"]


@pytest.mark.slow
def test_study_level_regression_averages_slice_predictions(tmp_path: Path) -> None:
    data = write_archive(tmp_path, "abc", everywhere=True) | {"targets": ["slices"]}
    settings = {"task": "regression", "method": "fedavg", "rounds": 4, "training": ADAM}
    run = train(tmp_path / "run", data, model="compact", save_predictions=None, **settings)
    assert read_summary(run)["twins"]["ct-01"]["test"]["r2"] > 0.8
    model, file = run.twin("ct-01"), tmp_path / "ct/1.dcm"
    by_image = model.predict(file, by="image")["slices"]
    assert model.predict(file)["slices"].tolist() == pytest.approx([by_image.mean()])


@pytest.mark.slow
def test_dp_sgd_with_study_labels_rejects_image_level_privacy_unit(
    data: dict[str, Any], tmp_path: Path
) -> None:
    settings: dict[str, Any] = {"method": "fedavg", "model": "compact", "transfer": "head"}
    assert read_scores(
        train(tmp_path / "a", data, privacy={"epsilon": 8, "randomness": "seed"}, **settings)
    )["images"]
    with pytest.raises(P2pftlError, match=f"{codes.PRIVACY_LEAK}.*privacy.unit"):
        train(tmp_path / "b", data, privacy={"epsilon": 8, "unit": "image"}, **settings)


@pytest.mark.slow
def test_inferred_negative_class_is_unaffected_by_label_permutation(tmp_path: Path) -> None:
    data = write_archive(tmp_path, "ab") | {"permuted_labels": ["ct-02"]}
    run = train(tmp_path / "run", data, method="local", rounds=1, save_predictions=None)
    cards = [run.twin(name).card for name in ("ct-01", "ct-02")]
    assert [card["classes"][card["pooling"]["negative"]] for card in cards] == ["a", "a"]
