"""`p2pftl.run` scores on exactly the test set that the user passes."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn

import p2pftl
from p2pftl.errors import P2pftlError
from tests.support.cases import slow


def make_images(count: int, first_patient: int) -> tuple[Any, ...]:
    pixels = np.random.default_rng([count, first_patient]).integers(0, 256, (count, 16, 16))
    return pixels / 255, np.arange(count) % 2, first_patient + np.arange(count)


def run_with(test: object, out: Path) -> p2pftl.Run:
    data = {"north": make_images(20, 100), "south": make_images(20, 200)}
    model = nn.Sequential(nn.Flatten(), nn.Linear(256, 2))
    return p2pftl.run(data=data, test=test, model=model, rounds=1, out=out, report=False)


@pytest.mark.parametrize(
    ("test", "is_within_sites"),
    [
        (make_images(30, 300), False),
        slow({"north": make_images(12, 300), "south": make_images(18, 400)}, True),
    ],
    ids=["common", "by site"],
)
def test_user_supplied_test_set_replaces_random_test_split(
    tmp_path: Path, test: object, is_within_sites: bool
) -> None:
    run = run_with(test, tmp_path / "run")
    assert run.summary["evaluation"]["flow"]["test"]["images"] == 30
    assert run.headline.metric.key.startswith("site_") == is_within_sites


@pytest.mark.parametrize(("given", "other"), [("test", "validation"), slow("validation", "test")])
def test_fraction_beside_a_given_set_is_reported_as_ignored(
    tmp_path: Path, given: str, other: str
) -> None:
    sites = {"north": make_images(20, 100), "south": make_images(20, 200)}
    sets: dict[str, Any] = {given: {"north": make_images(6, 300), "south": make_images(6, 400)}}
    data = {"use": sites, "test": 0.4, "validation": 0.4}
    model = nn.Sequential(nn.Flatten(), nn.Linear(256, 2))
    run = p2pftl.run(data=data, model=model, rounds=1, out=tmp_path / "run", report=False, **sets)
    notes = " ".join(one["text"] for one in run.summary["findings"] if one["code"] == "E843")
    assert f"data.{given}" in notes
    assert f"data.{other}" not in notes


@pytest.mark.parametrize(
    ("test", "code"),
    [
        (0.3, "E613"),
        ({"north": make_images(6, 300)}, "E303"),
        ({"north": make_images(6, 100), "south": make_images(6, 400)}, "E306"),
        (make_images(6, 100), "E306"),
    ],
    ids=["fraction", "missing site", "training patients", "common patients"],
)
def test_incomplete_or_leaking_test_set_is_refused(tmp_path: Path, test: object, code: str) -> None:
    with pytest.raises(P2pftlError, match=code):
        run_with(test, tmp_path / "run")


def test_test_set_that_repeats_training_images_is_a_warning_beside_the_result(
    tmp_path: Path,
) -> None:
    run = run_with((*make_images(20, 100)[:2], np.arange(20)), tmp_path / "run")
    assert ("E305", "WARNING") in {(one.code, one.level.name) for one in run.findings}
