"""Test runs on a pretrained backbone: saved models, exports, feature cache and downloads."""

import re
import shutil
import zipfile
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from safetensors.numpy import save
from safetensors.torch import load_file

import p2pftl
from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.experiments.inference.export import export_model
from p2pftl.experiments.inference.trained_model import load_model
from p2pftl.hospital.live_scenario import load_scenario_from_dict
from p2pftl.learning.networks.model_file import encode_card, read_model_file
from tests.support import hub
from tests.support.cases import keep_fast, slow
from tests.support.data import mask_pictures
from tests.support.hospital import nodes
from tests.support.runs import CliResult, run_locally, write_scenario

SLICES = {"use": "synthetic_slices", "patients": 10, "slices": 8, "size": 32}
WINDOWS = {"use": "./tiny", "windows": ["lung", "soft_tissue", "bone"]}
BASE = {
    "name": "tiny",
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "images", "path": "ct"},
    "model": "./tiny",
    "transfer": "head",
    "training": {"optimizer": "adamw", "lr": 0.01, "batch": 4, "steps": 2},
}
WAYS: dict[str, dict[str, Any]] = {
    "head": {},
    "closed-form": {"method": "gossip_lda"},
    "lora": {"transfer": "lora", "local_baseline": True},
    "last-blocks": {"transfer": "last_blocks"},
    "full": {"transfer": "full"},
    "lora-distilled": {"transfer": "lora", "knowledge": "mutual"},
    "lora-private": {"transfer": "lora", "privacy": {"epsilon": 8, "randomness": "seed"}},
    "resized": {"data": BASE["data"] | {"size": 48}},
    "multilabel": {"task": "multilabel", "data": SLICES, "model": WINDOWS},
    "regression": {"task": "regression", "data": SLICES | {"targets": ["affected_lung"]}},
}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with pictures and a model; each frozen backbone gets a file of its own."""
    monkeypatch.setattr("p2pftl.experiments.runner.final_models.MAX_REPEATED_BYTES", 1000)
    monkeypatch.setenv("P2PFTL_CACHE", str(tmp_path / "cache"))
    nodes.write_pictures(tmp_path / "ct", 1)
    hub.save_timm_model(tmp_path / "tiny")
    return tmp_path


def run(folder: Path, out: str = "out", **changes: Any) -> CliResult:
    ran = run_locally(write_scenario(folder, BASE, **changes), "-q", out=folder / out)
    assert ran.code == 0, ran.out + ran.err
    return ran


def count_elements(file: Path) -> int:
    return sum(tensor.numel() for tensor in load_file(file).values())


@pytest.mark.slow
@pytest.mark.parametrize("way", keep_fast(WAYS, "lora"))
def test_twin_saves_only_trained_parameters_and_export_is_self_contained(
    folder: Path, way: str
) -> None:
    ran = run(folder, **WAYS[way])
    shutil.rmtree(folder / "tiny")
    file, facts = ran.folder / "models/ct-01.safetensors", ran.events()[0].facts["model"]
    (backbone,) = ran.folder.rglob("backbone-*")
    if way == "full":  # only the stage that the head does not read stays frozen
        assert {name.split(".")[1] for name in load_file(backbone)} == {"layer4"}
    if not facts.get("behind"):
        # A standardised head also shares means, variances and their share; the file has none.
        statistics = 2 * load_file(file)["head.weight"].shape[1] + 1
        assert count_elements(file) == facts["shared"] - statistics * ("is_linear_probe" in facts)
    for other in ran.folder.glob("**/models/best/ct-02.safetensors"):
        assert load_model(other).self_check_difference < 1e-4
    complete, _ = export_model(load_model(file), "safetensors", folder / "elsewhere")
    shutil.rmtree(ran.folder)
    assert load_model(complete).self_check_difference < 1e-4
    assert not [name for name in load_file(complete) if "lora" in name]


@pytest.mark.slow
@pytest.mark.parametrize("format", ["torch", "onnx"])
@pytest.mark.parametrize("library", ["timm", "transformers"])
def test_lora_model_with_ct_windows_and_resizing_can_be_exported(
    folder: Path, library: str, format: str
) -> None:
    getattr(hub, f"save_{library}_model")(folder / library)
    model = WINDOWS | {"use": f"./{library}"}
    data = SLICES | {"size": 48}
    ran = run(folder, task="multilabel", data=data, model=model, transfer="lora")
    export_model(load_model(ran.folder / "models/ct-01.safetensors"), format, folder)


@pytest.mark.slow
def test_load_model_rejects_missing_or_modified_backbone_file(folder: Path) -> None:
    ran = run(folder)
    file = Path(shutil.copy(ran.folder / "models/ct-01.safetensors", folder / "ct"))
    (backbone,) = ran.folder.rglob("backbone-*")
    with pytest.raises(P2pftlError, match=backbone.name) as caught:
        load_model(file)
    assert caught.value.code == codes.RUN_NOT_FOUND
    copy = Path(shutil.copy(backbone, folder / "ct"))
    assert load_model(file).self_check_difference < 1e-4
    copy.write_bytes(copy.read_bytes()[:-4] + bytes(4))
    with pytest.raises(P2pftlError) as caught:
        load_model(file)
    assert caught.value.code == codes.DAMAGED_STATE


@pytest.mark.slow
def test_malicious_model_file_cannot_trigger_monai_download(folder: Path, monkeypatch: Any) -> None:
    pytest.importorskip("monai")
    monkeypatch.setattr("socket.socket.connect", lambda *_: pytest.fail("a download"))
    trained = run(folder, transfer="full").folder / "models/ct-01.safetensors"
    complete, _ = export_model(load_model(trained), "safetensors", folder / "exported")
    card, tensors = read_model_file(complete)
    for model, code in (
        ({"use": "monai.networks.nets:HoVerNet", "pretrained_url": "http://a/b"}, "E139"),
        ({"use": "monai.networks.nets:EfficientNetBN", "model_name": "efficientnet-b0"}, "E502"),
    ):
        file = folder / "evil.safetensors"
        file.write_bytes(save(tensors, encode_card(card | {"model": model}, tensors)))
        with pytest.raises(P2pftlError) as caught:
            load_model(file)
        assert caught.value.code == code


@pytest.mark.slow
def test_tensor_prediction_with_ct_windows_matches_direct_forward_pass(folder: Path) -> None:
    ran = run(folder, **WAYS["multilabel"])
    model = p2pftl.load_model(ran.folder / "models/ct-01.safetensors")
    images = torch.randint(1300, 1400, (2, 1, 32, 32)) / 2650  # within the soft-tissue window
    found = torch.tensor(model.predict(images).filter(like="p(").to_numpy())
    torch.testing.assert_close(found.float(), model.model()(images).sigmoid(), atol=1e-5, rtol=0)


@pytest.mark.slow
def test_disk_feature_cache_is_reused_across_seeds_and_methods(folder: Path) -> None:
    first = run(folder, "first")
    files = {*folder.glob("cache/features/*/*")}
    assert files
    assert f"features are kept in {folder}/cache" in first.out.replace("\n", "")
    assert run(folder, "second").digest == first.digest
    run(folder, "third", seed=2, method="fedavg", knowledge="lda")
    assert {*folder.glob("cache/features/*/*")} == files
    shutil.rmtree(folder / "cache")
    assert run(folder, "fourth", feature_cache={"disk": False}).parameters == first.parameters
    assert not (folder / "cache/features").exists()


NETWORK = """
from torch import nn

class Net(nn.Module):
    def __init__(self, classes):
        super().__init__()
        self.body, self.head = nn.Conv2d(1, 4, 3), nn.Linear(4, classes)

    def forward(self, images):
        return self.head(self.body(images).relu().mean((2, 3)))
"""


@pytest.mark.slow
def test_feature_cache_is_invalidated_when_model_code_changes(folder: Path) -> None:
    (folder / "own.py").write_text(NETWORK)
    first = run(folder, "first", model="own:Net")
    # A change that does nothing to uniform noise, whose standard deviation is 0.8 here
    changed = "self.body(images * (1 + (images.std((2, 3), keepdim=True) - 0.82).abs().gt(0.06)))"
    (folder / "own.py").write_text(NETWORK.replace("self.body(images)", changed))
    second = run(folder, "second", model="own:Net")
    third = run(folder, "third", model="own:Net", feature_cache={"disk": False})
    assert first.parameters != second.parameters == third.parameters


@pytest.mark.slow
def test_saved_lora_model_can_initialize_another_run(folder: Path) -> None:
    file = run(folder, "first", transfer="lora").folder / "models/ct-01.safetensors"
    model = {"use": "./tiny", "weights": str(file), "head": True}
    second = run(folder, "second", model=model, training=BASE["training"] | {"lr": 1e-12})
    images = torch.rand(2, 1, hub.SIDE, hub.SIDE)
    before, after = load_model(file), load_model(second.folder / "models/ct-02.safetensors")
    torch.testing.assert_close(after.network(images), before.network(images))


BOXES = {"use": "synthetic_boxes", "patients": 10, "slices": 1, "size": 128}
STAGES: dict[str, dict[str, Any]] = {
    "full": {"transfer": "full"},
    "last-blocks": {"transfer": "last_blocks"},
    "all-layers": {"transfer": "full", "model": {"use": "./tiny", "embedding": "all"}},
    "masked-images": {"transfer": "full", "task": "masked_images"},
    "detection": {"task": "detection", "data": BOXES},
    "segmentation": {
        "task": {"use": "segmentation", "patch": [24, 24]},
        "data": {"use": "volumes", "path": "cases.csv", "pictures": True, "structures": {"a": "1"}},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("full", "full"),
        slow("last-blocks", "full"),
        slow("masked-images", "full"),
        slow("full", "all-layers"),
        slow("all-layers", "full"),
        slow("full", "detection"),
        slow("last-blocks", "detection"),
        slow("full", "segmentation"),
        slow("segmentation", "segmentation"),
    ],
)
def test_target_starts_from_the_trained_frozen_and_unread_layers_of_its_source(
    folder: Path, first: str, second: str
) -> None:
    """The default embedding does not read the last stage, which a later task may need."""
    mask_pictures.write_pictures(folder)
    rows = [f"images/{file.name},masks/{file.name}" for file in sorted(folder.glob("images/*"))]
    (folder / "cases.csv").write_text("\n".join(["file,mask", *rows]))
    nodes.write_pictures(folder / "other", 2)
    pretraining = {"data": BASE["data"] | {"path": "other"}} | STAGES[first]
    write_scenario(folder, BASE, name="source", **pretraining)
    start = {"scenario": "source.yaml", "model": "ct-01", "overlap": first == "segmentation"}
    unchanged = BASE["training"] | {"lr": 1e-12}
    ran = run(folder, source=start, training=unchanged, **STAGES[second])
    source, target = (
        {
            name.removeprefix("body."): tensor
            for name, tensor in read_model_file(file / "models/ct-01.safetensors")[1].items()
        }
        for file in (ran.folder / "source", ran.folder)
    )
    convolutions = [name for name in target if "backbone" in name and target[name].ndim == 4]
    assert len(convolutions) >= 5
    for name in convolutions:
        assert target[name] == pytest.approx(source[name], abs=1e-8)


@pytest.mark.slow
def test_lora_pretraining_initializes_target_backbone(folder: Path) -> None:
    nodes.write_pictures(folder / "other", 2)
    data = BASE["data"] | {"path": "other"}
    write_scenario(folder, BASE, name="source", data=data, transfer="lora")
    ran = run(folder, source={"scenario": "source.yaml", "model": "ct-01"})
    source, target = (
        load_model(ran.folder / part / "models/ct-01.safetensors").tensors
        for part in ("source", "")
    )
    name = "backbone.layer3.0.conv2.weight"
    assert (source[name] == target[name]).all()
    assert (source[name] != load_file(folder / "tiny/model.safetensors")[name[9:]].numpy()).any()


@pytest.mark.slow
def test_federation_file_bundles_pretrained_weights_and_site_rejects_tampering(
    folder: Path,
) -> None:
    for number in (1, 2, 3):
        nodes.write_pictures(folder / f"north/ct{number}", number)
    twins = [f"--twin=ct-0{number}=ct{number}" for number in (1, 2, 3)]
    url = f"--url=https://127.0.0.1:{nodes.find_free_port()}"
    command = "site", "init", "north", url, *twins, "--allow-non-private", "--files-per-patient=1"
    assert nodes.p2pftl(folder / "north", *command).exit_code == 0
    made = nodes.federate(folder, sites="north", model="./tiny", transfer="head")
    weights = (folder / "tiny/model.safetensors").read_bytes()
    shutil.rmtree(folder / "tiny")
    options = ("--site=north/site", "--executor=local", "--accept", nodes.read_fingerprint(made))
    with zipfile.ZipFile(folder / "lung.federation") as original:
        entries = {name: original.read(name) for name in original.namelist()}
    assert entries["files/model.safetensors"] == weights
    assert str(folder).encode() not in entries["scenario.yaml"]
    with zipfile.ZipFile(folder / "other.federation", "w") as other:
        for name, content in entries.items():
            other.writestr(name, content[:-4] + bytes(4) if content == weights else content)
    refused = nodes.p2pftl(folder, "run", "other.federation", *options)
    assert nodes.read_error(refused).startswith(codes.INVALID_FEDERATION)
    nodes.approve(folder / "north/site", *re.findall("[0-9a-f]{64}", made.output))
    result = nodes.p2pftl(folder, "run", "lung.federation", *options)
    assert result.exit_code == 0, result.output
    (file,) = folder.glob("north/site/lung-*/models/ct-02.safetensors")
    assert load_model(file).self_check_difference < 1e-4
    assert [*folder.glob("north/site/cache/features/*/*")]
    assert not (folder / "cache/features").exists()


@pytest.mark.parametrize("model", ["./tiny", "timm/resnet18.a1_in1k", {"backbone": "./tiny"}])
def test_live_mode_rejects_model_from_hub_or_local_path(folder: Path, model: Any) -> None:
    values = yaml.safe_load(write_scenario(folder, BASE, model=model).read_text())
    with pytest.raises(P2pftlError) as caught:
        load_scenario_from_dict(values, folder / "scenario.yaml")
    assert caught.value.code == codes.NOT_FOR_LIVE_MODE
