"""`what-if` predicts the decisions that `predict` makes on really changed images."""

import gc
import json
from functools import cache
from pathlib import Path

import numpy as np
import pydicom
import pytest
from PIL import Image

import p2pftl
from p2pftl.cli.models import what_if
from p2pftl.core.errors import P2pftlError
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.experiments.inference import prediction
from p2pftl.reporting.results.what_if import Outcome, WhatIfResult
from p2pftl.scanner.qa.verdicts import QaLimits
from tests.support.cases import slow
from tests.support.data.ct_file import SECRET
from tests.support.data.hospital import save
from tests.support.scanner.stored_ct import PATIENTS, make_scenario, write_sources


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("what-if")


@pytest.fixture(scope="module")
def train(root, tmp_path_factory):
    sources = write_sources(root)
    lines = [f"dicom/{k}/0.dcm,{k % 2},{k // 2 % 2},p{k}" for k in range(PATIENTS)]
    (root / "targets.csv").write_text("\n".join(["file,a,b,patient", *lines]))
    data = sources["dicom"]["data"] | {"manifest": str(root / "targets.csv")}
    sources["multilabel"] = {"data": data | {"targets": ["a", "b"]}, "task": "multilabel"}
    sources["regression"] = {"data": data | {"targets": ["a"]}, "task": "regression"}
    sources["synthetic"] = {"data": {"use": "synthetic_ct", "patients": 10, "slices": 1}}

    @cache
    def run(kind: str) -> Path:
        folder = tmp_path_factory.mktemp("run")
        make_scenario(folder, sources[kind], method="gossip_lda", rounds=2)
        p2pftl.run(folder / "s.yaml", out=folder / "run", report=False)
        return folder / "run/models/ct-01.safetensors"

    return run


def write_shifted(root: Path, target: Path, hu: int) -> None:
    for file in root.glob("dicom/*/*.dcm"):
        data = pydicom.dcmread(file)
        data.RescaleIntercept += hu
        save(data, target / file.relative_to(root))


@pytest.mark.parametrize("kind", ["dicom", "studies"])
@pytest.mark.slow
def test_flips_without_labels_equal_those_of_really_shifted_files(kind, train, root, tmp_path):
    model = p2pftl.load_model(train(kind))
    write_shifted(root, tmp_path, 200)
    before, after = (model.predict(one / "dicom").prediction for one in (root, tmp_path))
    table = model.what_if(root / "dicom", hu_offset=[0, 200])
    assert [*table.flips] == pytest.approx([0, 0, np.mean(before != after)], abs=1e-5)
    assert 0 < table.flips_low[2] < table.flips[2] < table.flips_high[2]
    assert "sensitivity" not in table


@pytest.mark.slow
def test_labels_give_sensitivity_and_specificity_before_and_after(train, root, tmp_path):
    model = p2pftl.load_model(train("dicom"))
    write_shifted(root, tmp_path, 300)
    table = model.what_if(root / "slices.csv", hu_offset=300)
    for row, folder in enumerate((root, tmp_path)):
        files = [folder / f"dicom/{k}/0.dcm" for k in range(PATIENTS)]
        found = model.predict(files).prediction == "dense"
        assert table.sensitivity[row] == pytest.approx(found[1::2].mean(), abs=1e-5)
        assert table.specificity[row] == pytest.approx(1 - found[::2].mean(), abs=1e-5)
    assert table.specificity[1] < table.specificity[0]


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("pictures", "png"),
        ("pictures", "dicom"),
        ("nifti", "nifti/0.nii"),
        ("nifti", "series.csv"),
        ("multilabel", "targets.csv"),
    ],
)
@pytest.mark.slow
def test_each_change_and_their_combination_alter_all_images(kind, data, train, root, tmp_path):
    changes = {"dose": [0.5], "kernel": ["soft"], "hu_offset": [30]}
    what_if(
        train(kind),
        root / data,
        **changes,
        pixel_mm=0.8,
        original_kernel="B70f",
        out=tmp_path / "w",
    )
    result = json.loads((tmp_path / "w.json").read_text())
    assert [one["changed_images"] for one in result["outcomes"]] == [result["images"]] * 4
    assert bool(result["rates"]) == data.endswith(".csv")


@pytest.mark.slow
def test_page_shows_real_images_only_on_request(train, root, tmp_path, capsys):
    def write_page(model, data, **keys):
        what_if(model, data, dose=[0.5], out=tmp_path / "w", force=True, **keys)
        text = "".join(file.read_text() for file in tmp_path.glob("w.*"))
        assert SECRET not in text + capsys.readouterr().out
        return text

    assert "data:image" not in write_page(train("dicom"), root / "dicom")
    assert "data:image" in write_page(train("dicom"), root / "dicom", previews=True)
    assert "data:image" in write_page(train("synthetic"), train("synthetic").parents[1])


@pytest.mark.slow
@pytest.mark.parametrize("source", ["synthetic", "dicom"])
def test_page_names_synthetic_training_data(train, root, tmp_path, source):
    what_if(train(source), root / "dicom", dose=[0.5], out=tmp_path / "w")
    assert ("on synthetic CT" in (tmp_path / "w.html").read_text()) == (source == "synthetic")


@pytest.mark.slow
def test_sweep_notes_impossible_changes_but_asking_for_them_is_refused(train, root, tmp_path):
    model = p2pftl.load_model(train("pictures"))
    assert {*model.what_if(root / "png", out=tmp_path / "w").setting} == {"", "hu_offset"}
    assert "E336" in (tmp_path / "w.html").read_text()
    for keys, code in (
        ({"dose": 0.5}, "E336"),
        ({"dose": 2}, "E118"),
        ({"dose": float("nan")}, "E118"),
        ({"kernel": "soft", "pixel_mm": 1}, "E118"),
        ({"hu_offset": float("inf")}, "E613"),
    ):
        with pytest.raises(P2pftlError, match=code):
            model.what_if(root / "png", **keys)
    with pytest.raises(P2pftlError, match="E620"):
        p2pftl.load_model(train("regression")).what_if(root / "dicom")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kernel", "is_stress_test"),
    [
        ("Pair", False),
        slow("Third", True),
        slow("Sheet", True),
        slow("soft", True),
        slow("bone", True),
    ],
)
def test_kernel_is_a_prediction_only_if_fitted_from_that_of_the_images(
    kernel, is_stress_test, train, root, tmp_path
):
    kernels = {
        "B70f": {"group": "bone"},
        "L": {"group": "lung"},
        "Pair": {"group": "soft", "gain_from": {"B70f": [[0.3, 0.5]]}},
        "Third": {"group": "soft", "gain_from": {"L": [[0.3, 0.5]]}},
        "Sheet": {"group": "soft", "mtf": [[0.3, 0.5], [0.6, 0.1]]},
    }
    (tmp_path / "k.yaml").write_text(json.dumps({"kernels": kernels}))
    model = p2pftl.load_model(train("dicom"))
    table = model.what_if(
        root / "slices.csv", kernel=kernel, hu_offset=5, kernels=tmp_path / "k.yaml"
    )
    expected = {"": False, "hu_offset": False, "kernel": is_stress_test, "combined": is_stress_test}
    assert dict(zip(table.setting, table.is_stress_test, strict=True)) == expected
    assert [one["code"] for one in table.attrs["findings"]] == (["E860"] if is_stress_test else [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lungs", "pixel_mm", "unmeasured"), [(0, 0.8, 0), (1, 0.8, 1), (3, 0.8, 3), (0, 2.0, 4)]
)
def test_noise_not_measured_in_soft_tissue_is_counted_and_gives_no_tolerance_if_common(
    lungs, pixel_mm, unmeasured, train, tmp_path, capsys
):
    (tmp_path / "crops").mkdir()
    for k in range(4):
        levels = np.random.default_rng(k).normal(35 if k < lungs else 185, 4, (64, 64))
        levels[0, 0] = 255  # a saturated picture is rescanned twice, but counts once
        Image.fromarray(levels.astype(np.uint8)).save(tmp_path / f"crops/{k}.png")
    model = train("pictures")
    what_if(model, tmp_path / "crops", dose=[0.25, 0.5], pixel_mm=pixel_mm, out=tmp_path / "w")
    result = json.loads((tmp_path / "w.json").read_text())
    assert {one["is_stress_test"] for one in result["outcomes"]} == {unmeasured > 2}
    assert bool(result["tolerances"]) == (unmeasured <= 2)
    assert [one["code"] for one in result["findings"]] == (["E861"] if unmeasured else [])
    for shown in (capsys.readouterr().out, (tmp_path / "w.html").read_text()):
        assert (f"{unmeasured} of 4 slices" in shown) == bool(unmeasured)


def test_tolerance_ends_at_first_failure_and_never_widens_a_qa_limit():
    flips = {"hu_offset": {-50: 0.0, 2: 0.04, 4: 0.2, 50: 0.0}, "dose": {0.25: 0.0}}
    outcomes = [
        Outcome(setting, value, "", (share, 0.0, share + 0.02), 1, {})
        for setting, own in flips.items()
        for value, share in own.items()
    ]
    result = WhatIfResult({}, False, 1, 1, "image", 1, {}, outcomes, 0.05, QaLimits(), ())
    found = [(t.tolerated, t.exceeded, t.is_certain, t.limit) for t in result.list_tolerances()]
    assert found == [(0.25, None, True, 1 / 1.2**2), (-50, None, True, -5), (2, 4, False, 2)]


@pytest.mark.parametrize("series", [None, {"pick": "best"}])
@pytest.mark.slow
def test_headers_in_memory_do_not_grow_with_the_folder(series, train, root, monkeypatch):
    def count_headers():
        return sum(type(one) is SliceHeader for one in gc.get_objects())

    monkeypatch.setattr(prediction, "BATCH", 2)
    images = {"slices": None, "unit": "HU", "size": 32, "window": (0, 400), "series": series}
    before = count_headers()
    batches = prediction.read_input_batches([root / "dicom"], images, "study", [])
    next(batches)
    assert count_headers() - before <= 4
    assert 2 + sum(len(cohort) for _, cohort in batches) == 3 * PATIENTS


@pytest.mark.slow
def test_window_of_the_data_takes_precedence_over_that_of_the_model(train, root, tmp_path):
    data = {"use": "images", "manifest": str(root / "pictures.csv"), "hu_window": [0, 60_000]}
    make_scenario(tmp_path, {"data": data})
    model = p2pftl.load_model(train("pictures"))
    assert model.what_if(tmp_path / "s.yaml", hu_offset=200).flips[1] == 0  # one grey level
    assert model.what_if(root / "pictures.csv", hu_offset=200).flips[1] > 0
