"""A live site trains a standardised head with covariates."""

import hashlib
import json

import pytest
from safetensors.numpy import save_file

from p2pftl.core import codes
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from tests.support.hospital.nodes import approve, read_error
from tests.support.hospital.single_site import edit, init, join


@pytest.mark.slow
def test_site_trains_head_with_covariates_only_when_patient_ids_are_given(tmp_path):
    init(tmp_path, "--allow-non-private", count=40)
    network, weights = build_model(ModelSpec(image_size=16), 2, 0), tmp_path / "w.safetensors"
    save_file(network.layout.unflatten(network.to_vector()), weights)
    approve(tmp_path / "north/site", hashlib.sha256(weights.read_bytes()).hexdigest())
    model = {"weights": weights.name}
    assert read_error(join(tmp_path, model=model, transfer="head")).startswith(codes.SITE_LIMIT)

    table, ages = tmp_path / "north/ct/t.csv", {"healthy": 10, "ill": 50}
    lines = [f"{n}/{k}.png,{n},{n}{k},{age + k}" for n, age in ages.items() for k in range(40)]
    table.write_text("\n".join(["file,label,patient,age", *lines]))
    edit(tmp_path, twins={"ct-01": {"manifest": str(table)}})
    model |= {"covariates": {"age": {"range": [0, 100]}}}
    evaluate = {"subgroups": ["age", "sex"]}
    result = join(tmp_path, "run", model=model, transfer="head", evaluate=evaluate, training={})
    assert result.exit_code == 0, result.output
    (summary,) = tmp_path.glob("north/site/*/summary.json")
    classifier = json.loads(summary.read_text())["evaluation"]["classifier"]
    assert classifier["covariates"]["age"]["auroc"][0] == classifier["by_image"]["auroc"][0] == 1
    assert classifier["columns"]["sex"] == ["(unknown)"]
