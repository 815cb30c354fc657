"""Test how a scenario names a pretrained model, fetches it and pins it."""

import hashlib
import shutil
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.scenario.pretraining import pin_pretrained_model
from p2pftl.scenario.serialize import dump_scenario
from tests.support import hub
from tests.support.hospital.nodes import write_pictures
from tests.support.runs import run_in_new_process, write_scenario

COMMIT = "c0ffee" + "0" * 34
BASE = {"seed": 1, "rounds": 1, "topology": {"use": "ring", "twins": 2}}
BASE |= {"data": {"use": "images", "path": "ct"}, "model": "someone/tiny"}


@pytest.fixture
def downloads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Stand in for a hub that has someone/tiny; lists the files that are downloaded."""
    library = pytest.importorskip("huggingface_hub")
    hub.save_timm_model(tmp_path / "tiny")
    write_pictures(tmp_path / "ct", 1)
    names: list[str] = []

    def download(repository: str, name: str, revision: str | None) -> str:
        if (repository, revision or COMMIT) != ("someone/tiny", COMMIT):
            raise library.errors.LocalEntryNotFoundError("offline")
        folder = tmp_path / "cache/models--someone--tiny"
        for part in ("refs", f"snapshots/{COMMIT}"):
            (folder / part).mkdir(parents=True, exist_ok=True)
        (folder / "refs/main").write_text(COMMIT)
        names.append(name)
        return str(shutil.copy(tmp_path / "tiny" / name, folder / "snapshots" / COMMIT))

    monkeypatch.setattr(library.constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(library, "hf_hub_download", download)
    return names


def load(folder: Path, **changes: Any) -> Any:
    return pin_pretrained_model(load_scenario(write_scenario(folder, BASE, **changes)))


def refusal(folder: Path, **changes: Any) -> P2pftlError:
    with pytest.raises(P2pftlError) as caught:
        compile_plan(load(folder, **changes))
    return caught.value


def test_pretrained_model_is_downloaded_once_and_pinned_by_hash(
    tmp_path: Path, downloads: list[str]
) -> None:
    load_scenario(write_scenario(tmp_path, BASE))
    assert not downloads  # checking a scenario fetches nothing
    scenario = load(tmp_path, variants={"other": {"model": "someone/else"}})
    model, weights = scenario.model, (tmp_path / "tiny/model.safetensors").read_bytes()
    assert (model.revision, model.sha256) == (COMMIT, hashlib.sha256(weights).hexdigest())
    assert (model.size, model.mean, model.std) == (hub.SIDE, hub.MEAN, hub.STD)
    assert scenario.data.source.size == hub.SIDE
    (resolved := tmp_path / "resolved.yaml").write_text(dump_scenario(scenario))
    assert str(tmp_path / "cache") not in resolved.read_text()
    assert pin_pretrained_model(load_scenario(resolved)) == scenario
    compile_plan(load(tmp_path))
    assert downloads == ["config.json", "model.safetensors"]
    Path(model.checkpoint).write_bytes(weights[:-4] + bytes(4))
    with pytest.raises(P2pftlError, match="SHA-256") as caught:
        pin_pretrained_model(load_scenario(resolved))
    assert caught.value.code == codes.INVALID_WEIGHTS


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", ["./tiny", "tiny/model.safetensors"])
def test_local_pretrained_model_loads_without_hub_download(
    tmp_path: Path, downloads: list[str], name: str
) -> None:
    scenario = load(tmp_path, model=name, data=BASE["data"] | {"size": 16})
    assert (scenario.data.source.size, scenario.model.size, downloads) == (16, hub.SIDE, [])
    (resolved := tmp_path / "resolved.yaml").write_text(dump_scenario(scenario))
    assert pin_pretrained_model(load_scenario(resolved)) == scenario
    assert len(compile_plan(scenario).to_plan_info()["model"]["notes"]) == 1  # images are enlarged
    config = tmp_path / "tiny/config.json"
    config.write_text(config.read_text().replace("{", '{"global_pool": "max", ', 1))
    with pytest.raises(P2pftlError, match="pinned"):
        pin_pretrained_model(load_scenario(resolved))


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"model": "./nowhere"}, codes.INVALID_WEIGHTS),
        ({"model": "weights.pth"}, codes.INVALID_WEIGHTS),
        ({"model": "resnet51"}, codes.UNKNOWN_POLICY),
        ({"model": {"use": "someone/tiny", "revision": "other"}}, codes.INVALID_WEIGHTS),
        ({"model": {"use": "someone/tiny", "weights": "DEFAULT"}}, codes.INVALID_WEIGHTS),
        ({"model": {"use": "someone/tiny", "depth": 3}}, codes.UNKNOWN_KEY),
        ({"model": {"use": "someone/tiny", "windows": ["lung"] * 3}}, codes.CONFLICTING_SETTINGS),
        ({"transfer": {"use": "last_blocks", "blocks": 9}}, codes.OUT_OF_RANGE),
        (
            {"task": {"use": "segmentation", "dimensions": 3}, "data": "synthetic_volumes"},
            codes.CONFLICTING_SETTINGS,
        ),
    ],
)
def test_invalid_pretrained_model_settings_are_rejected(
    tmp_path: Path, downloads: Any, changes: Any, code: str
) -> None:
    assert refusal(tmp_path, **changes).code == code


def test_model_ct_windows_determine_hu_range_of_data_source(
    tmp_path: Path, downloads: list[str]
) -> None:
    model = {"use": "someone/tiny", "windows": ["lung", "soft_tissue", "bone"]}
    scenario = load(tmp_path, model=model, data="synthetic_ct")
    assert (scenario.data.source.window, scenario.data.source.size) == ((-25, 2650), 128)
    (resolved := tmp_path / "resolved.yaml").write_text(dump_scenario(scenario))
    assert pin_pretrained_model(load_scenario(resolved)) == scenario
    data = {"use": "synthetic_ct", "window": [40, 400]}
    assert refusal(tmp_path, model=model, data=data).code == codes.CONFLICTING_SETTINGS


@pytest.mark.parametrize(
    ("model", "transfer", "notes"),
    [("compact", "full", 0), ("compact", "head", 1), ("shufflenet_v2_x0_5", "full", 1)],
)
def test_plan_warns_about_randomly_initialised_backbone(
    tmp_path: Path, model: str, transfer: str, notes: int
) -> None:
    write_pictures(tmp_path / "ct", 1)
    facts = compile_plan(load(tmp_path, model=model, transfer=transfer)).to_plan_info()["model"]
    assert len(facts.get("notes", ())) == notes


@pytest.mark.slow
@pytest.mark.parametrize(
    "offline", [{"HF_HUB_OFFLINE": "1"}, {"HF_ENDPOINT": "http://127.0.0.1:9"}]
)
def test_offline_model_download_error_names_cache_folder_to_copy(
    tmp_path: Path, offline: Any
) -> None:
    pytest.importorskip("huggingface_hub")
    file = write_scenario(tmp_path, BASE, data="synthetic_ct", model="timm/resnet18.a1_in1k")
    ran = run_in_new_process("run", file, cwd=tmp_path, HF_HUB_CACHE=f"{tmp_path}/e", **offline)
    (line,) = ran.stderr.splitlines()
    assert (ran.returncode, line[:4]) == (2, codes.INVALID_WEIGHTS)
    assert "models--timm--resnet18.a1_in1k" in line
    assert f"{tmp_path}/e" in line
