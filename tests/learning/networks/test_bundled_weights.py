"""Test the weights that are installed with p2pftl, and the patients they were trained on."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.learning.config import Embedding, ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.pretrained.hub import pin_model
from p2pftl.scanner.synthetic.sources.phantom_cache import SyntheticSource
from p2pftl.scenario.load import load_scenario
from tests.learning.networks.compact_ct.__main__ import BUNDLED_FILE, SCENARIO

ROOT = Path(__file__).parents[3]
NAME = "SYNTHETIC_CT_V2"


def list_patient_seeds(source: SyntheticSource, seed: int) -> set[int]:
    scanner = AcquisitionSettings()
    samples = source.list_samples({"ct-01": scanner}, seed).samples
    return {source.build_render_spec(sample, scanner, seed).seed for sample in samples}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", [name for name in list_policies("data") if "synthetic" in name])
def test_synthetic_sources_cannot_generate_pretraining_patients(name: str) -> None:
    recipe = load_scenario(SCENARIO)
    reserved = list_patient_seeds(recipe.data.source, recipe.seed)
    assert len(reserved) == 400
    for seed in (0, recipe.seed, recipe.seed + 2**63, min(reserved)):
        assert max(list_patient_seeds(find_policy("data", name)(), seed)) < 2**63 <= min(reserved)


@pytest.mark.parametrize("embedding", ["last", "all", "stages"])
def test_compact_network_loads_bundled_weights_by_name(embedding: Embedding) -> None:
    spec = ModelSpec(weights=NAME, embedding=embedding, image_size=32)
    state = build_model(spec, classes=3, seed=1).module.state_dict()
    for name, tensor in load_file(BUNDLED_FILE).items():
        if embedding != "stages" or not name.startswith("block3"):
            np.testing.assert_array_equal(state[name], tensor)


def test_bundled_weights_keep_their_name_and_match_hash_in_model_card() -> None:
    pinned = pin_model(ModelSpec(weights=NAME))
    assert pinned.weights == NAME
    assert f"`{pinned.sha256}`" in (ROOT / "docs/reference/model-card.md").read_text()


@pytest.mark.parametrize("change", ["model.backbone=resnet18", "model.head=true"])
def test_bundled_weights_are_refused_for_other_backbone_or_as_head(change: str) -> None:
    with pytest.raises(ScenarioError, match=codes.INVALID_WEIGHTS):
        load_scenario(ROOT / "scenarios/quickstart.yaml", [change])
