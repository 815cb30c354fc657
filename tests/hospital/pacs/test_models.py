"""Test the promotion, pinning and rollback of the model that serves predictions."""

import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from typer.testing import CliRunner

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.experiments.inference.prediction import predict_files
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.hospital.membership.site import create_site
from p2pftl.hospital.pacs.model_files import locate_model, read_required_model_card
from p2pftl.hospital.pacs.models import (
    KEPT_MODELS,
    get_serving_model,
    is_model_stored,
    pin_model,
    roll_back_model,
)
from p2pftl.learning.networks.model_file import encode_card, hash_tensors, name_backbone_file
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.experiments.trained_models import train
from tests.support.hospital.answering import (
    TWIN,
    LoggedStore,
    Trained,
    logged_store,
    take_for_proven,
    trained,
)

__all__ = ["logged_store", "trained"]

Models = Callable[[str], Trained]


def with_threshold(model: Trained, folder: Path, value: float) -> Trained:
    """Return the model with a threshold, and validation data of which 3 in 4 are negative."""
    threshold = {"value": value, "positive": 1, "rule": "fixed"}
    negative, positive = ([s for s in model.samples if s.label == k] for k in (0, 1))
    changed = model.change(folder / str(value), threshold=threshold)
    return replace(changed, samples=negative[:18] + positive[:6])


def get_scores(logged_store: LoggedStore, model: Trained) -> tuple[Any, ...]:
    sql = "SELECT score, present_score, is_promoted FROM models WHERE hash = ?"
    return tuple(logged_store.store.query(sql, model.hash)[0])


def test_new_model_is_deployed_only_if_no_worse_than_current_model(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.run = take_for_proven
    always, never, hardly, nearly = (
        with_threshold(trained("classifier"), tmp_path, value) for value in (0, 1, 0.9999, 1e-4)
    )
    assert [*map(logged_store.offer, (always, never, nearly, hardly))] == [True, True, False, True]
    assert [get_scores(logged_store, model) for model in (always, never, nearly, hardly)] == [
        (0.25, None, True),
        (0.75, 0.25, True),
        (0.25, 0.75, False),
        (0.75, 0.75, True),
    ]
    assert all(part in logged_store.lines[2] for part in ("0.25", "0.75", "4 validation patients"))
    assert not logged_store.offer(hardly.change(tmp_path, caveats=["the same model"]))
    assert (get_serving_model(logged_store.store, TWIN), len(logged_store.lines)) == (
        (hardly.hash, False),
        4,
    )


@pytest.mark.slow
def test_deployment_score_matches_accuracy_of_thresholded_predictions(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    model = trained("classifier")
    folders = sorted((model.file.parents[2] / "d").iterdir())

    def predict(column: str) -> list[Any]:
        loaded = load_model(model.file)
        return [predict_files(loaded, [one], tmp_path, "series").rows[0][column] for one in folders]

    value = float(np.quantile(predict("p(clear)"), 0.3))
    model = model.change(tmp_path, threshold={"value": value, "positive": 0, "rule": "fixed"})
    right = [named == ("clear", "lesion")[k % 2] for k, named in enumerate(predict("prediction"))]
    logged_store.serve(model)
    assert get_scores(logged_store, model)[0] == pytest.approx(np.mean(right))
    assert get_scores(logged_store, model)[0] != 0.5


@pytest.mark.slow
def test_regression_model_with_lower_error_replaces_deployed_model(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.run = take_for_proven
    far, near, farther = (
        trained("regression").change(tmp_path / str(mean), outputs={"mean": mean, "deviation": 0.0})
        for mean in (90.0, 100.0, 80.0)
    )
    assert [*map(logged_store.offer, (far, near, farther))] == [True, True, False]
    assert get_scores(logged_store, farther) == (23.5, 3.5, False)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", ["no patients", "one class", "not a number", slow("no AUROC")])
def test_model_is_not_deployed_without_usable_validation_score(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, case: str
) -> None:
    model = trained("multilabel" if case == "no AUROC" else "classifier")
    samples = {"no patients": (), "not a number": model.samples}.get(case, model.samples[:2])
    for scale in (1e30, 2e30) if case == "not a number" else (0.9, 1.1):
        last = model.change(tmp_path, scale)
        assert not logged_store.offer(replace(last, samples=samples))
    assert (get_serving_model(logged_store.store, TWIN), len(logged_store.lines)) == (
        ("", False),
        1,
    )
    logged_store.offer(last)  # the same model, with more patients
    assert (get_scores(logged_store, last)[0] is None) == (case == "not a number")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("case", ["classes", "window", "damage"])
def test_incompatible_or_corrupt_deployed_model_is_replaced(
    logged_store: LoggedStore, trained: Models, tmp_path: Path, case: str
) -> None:
    logged_store.run = take_for_proven
    old = with_threshold(trained("classifier"), tmp_path, 1)
    entries: dict[str, Any] = {
        "classes": {"classes": ["cat", "dog"]},
        "window": {"input": read_required_model_card(old.file)["input"] | {"window": [0, 99]}},
    }
    logged_store.serve(old := old.change(tmp_path, **entries.get(case, {})))
    if case == "damage":
        locate_model(logged_store.store.models, TWIN, old.hash).write_bytes(b"")
    assert logged_store.offer(with_threshold(trained("classifier"), tmp_path, 0))
    assert ("cannot be loaded" if case == "damage" else "other classes") in logged_store.lines[0]


def test_candidate_model_that_fails_evaluation_is_not_stored(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.run = take_for_proven
    model, calls = trained("classifier"), []

    def die(job: Callable[[], Any]) -> None:
        calls.append(job)
        raise UsageError(codes.PROCESS_DIED, "died")

    assert not logged_store.offer(model, die)
    assert not logged_store.offer(model.change(tmp_path, answers=[[9.0, 9.0]]))
    assert not logged_store.offer(replace(model, file=tmp_path / "missing"))
    for line, code in zip(logged_store.lines, ("E610", "E502", "E501"), strict=True):
        assert code in line
    assert (len(calls), [*logged_store.store.models.iterdir()]) == (3, [])
    assert logged_store.offer(model)


@pytest.mark.slow
def test_deployed_model_loads_after_federation_folder_is_deleted(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.run = take_for_proven
    code = (
        "from torch import nn\n"
        "def build(classes):\n"
        "    return nn.Sequential(nn.Flatten(), nn.Linear(256, 4), nn.Linear(4, classes))\n"
    )
    (tmp_path / "mine.py").write_text(code)
    base = trained("classifier")
    root = base.file.parents[2]
    data = {"use": "dicom", "size": 16, "path": root, "manifest": root / "t.csv"}
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path)
        run = train(tmp_path / "run", data, model={"use": "mine:build"}).path
    file, federation = run / "models" / base.file.name, tmp_path / "federation"
    (federation / "models" / "backbone").mkdir(parents=True)
    shutil.copytree(run / "code", federation / "terms" / "code")
    tensors = load_file(file)
    frozen = dict([tensors.popitem()])
    backbone = name_backbone_file(hash_tensors(frozen))
    save_file(frozen, federation / "models" / "backbone" / backbone)
    card = read_required_model_card(file) | {"backbone": hash_tensors(frozen)}
    model = replace(base, file=federation / "models" / file.name)
    save_file(tensors, model.file, encode_card(card, tensors))
    assert logged_store.offer(model), logged_store.lines
    assert logged_store.offer(model, twin="ct-02")
    copy = locate_model(logged_store.store.models, TWIN, model.hash)
    shutil.rmtree(federation)
    assert load_model(copy, trust=True).self_check_difference == pytest.approx(0, abs=1e-4)
    assert [one.name for one in logged_store.store.models.rglob("backbone-*")] == [backbone]


@pytest.mark.slow
def test_model_cleanup_keeps_recent_pinned_and_rollback_models(
    logged_store: LoggedStore, trained: Models, tmp_path: Path
) -> None:
    logged_store.run = take_for_proven
    models = [with_threshold(trained("classifier"), tmp_path, 1 - k / 1e6) for k in range(7)]
    assert [*map(logged_store.offer, models[:2])] == [True, True]
    pin_model(logged_store.store, TWIN)
    assert not any([*map(logged_store.offer, models[2:])])
    assert get_scores(logged_store, models[-1]) == (0.75, 0.75, False)
    kept = [
        k for k, model in enumerate(models) if is_model_stored(logged_store.store, TWIN, model.hash)
    ]
    assert kept == [0, 1, *range(7 - KEPT_MODELS, 7)]
    with pytest.raises(UsageError, match=codes.INVALID_OPTIONS):
        pin_model(logged_store.store, TWIN, models[2].hash)
    assert roll_back_model(logged_store.store, TWIN) == models[0].hash


@pytest.mark.slow
def test_site_commands_pin_unpin_and_roll_back_deployed_model(
    trained: Models, tmp_path: Path
) -> None:
    twins = {TWIN: {"scanner": {"station": "CT"}}}
    settings = {"name": "a", "via": ["b"], "twins": twins, "pacs": {"callers": ["PACS"]}}
    logged_store = LoggedStore(
        create_site(tmp_path / "site", settings).open_store, run=take_for_proven
    )

    def command(*words: str) -> tuple[int, str, bool]:
        result = CliRunner().invoke(app, ["site", *words, "--site", str(tmp_path / "site")])
        logged_store.lines[:] = result.output.splitlines()
        return result.exit_code, *get_serving_model(logged_store.store, TWIN)

    a, b, c, d = (with_threshold(trained("classifier"), tmp_path, 1 - k / 1e6) for k in range(4))
    with closing(logged_store.store):
        assert [command("models")[0], command("pin")[0]] == [0, 2]
        assert all([*map(logged_store.offer, (a, b, c))])
        assert command("pin", "--previous") == (0, b.hash, True)
        assert command("pin", "--previous", "--twin", TWIN) == (0, a.hash, True)
        assert command("pin", "--previous") == (2, a.hash, True)
        assert command("pin", c.hash[:8]) == (0, c.hash, True)
        assert (
            command("pin", "nothing") == command("pin", "--off", "--twin", "x") == (2, c.hash, True)
        )
        command("models")
        (line,) = (line for line in logged_store.lines if "pinned" in line)
        assert c.hash in line
        assert command("pin", "--off", "--previous") == (2, c.hash, True)
        assert command("pin", "--off") == (0, c.hash, False)
        assert logged_store.offer(d)
