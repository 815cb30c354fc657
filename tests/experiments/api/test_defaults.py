"""A key has the same default from Python as in a scenario file."""

import inspect
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.errors import P2pftlError
from p2pftl.experiments.api.scenarios import DEFAULT_SCENARIO, resolve_scenario_arguments
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import METHODS
from p2pftl.scenario.serialize import dump_settings

REQUIRED = {"seed": 1, "data": {"use": "synthetic_ct"}, "topology": {"use": "ring", "twins": 4}}
OPTIMIZERS = {
    name.lower(): kind
    for name, kind in vars(torch.optim).items()
    if inspect.isclass(kind) and kind is not torch.optim.Optimizer
}
TRAINING = st.fixed_dictionaries(
    {},
    optional={
        "optimizer": st.sampled_from(["sgd", "adam", "AdamW", "rmsprop"]),
        "lr": st.just(0.3),
        "momentum": st.just(0.5),
        "steps": st.just(3),
    },
)
KEYS = st.fixed_dictionaries(
    {"training": TRAINING},
    optional={
        "method": st.sampled_from(list(METHODS)),
        "transfer": st.sampled_from(["full", "head"]),
        "privacy": st.just({"epsilon": 3}),
        "rounds": st.just(3),
    },
)


def load_from_python(**keys: Any) -> dict[str, Any]:
    with resolve_scenario_arguments(None, REQUIRED | keys, "local") as provided:
        return dump_settings(load_scenario(*provided))


@pytest.mark.slow
def test_every_key_has_the_same_value_from_python_and_from_a_file(tmp_path: Path) -> None:
    file = tmp_path / "scenario.yaml"

    @settings(max_examples=40, deadline=None)
    @given(KEYS)
    def check(keys: dict[str, Any]) -> None:
        file.write_text(yaml.safe_dump(DEFAULT_SCENARIO | REQUIRED | keys))
        try:
            expected = dump_settings(load_scenario(file))
        except P2pftlError as error:
            with pytest.raises(P2pftlError, match=error.code):
                load_from_python(**keys)
        else:
            assert load_from_python(**keys) | {"name": expected["name"]} == expected

    check()


@pytest.mark.parametrize("key", sorted(DEFAULT_SCENARIO.keys() - {"name"}))
def test_python_adds_only_keys_that_a_file_must_state(key: str, tmp_path: Path) -> None:
    content = DEFAULT_SCENARIO | REQUIRED
    del content[key]
    (tmp_path / "scenario.yaml").write_text(yaml.safe_dump(content))
    with pytest.raises(P2pftlError, match=key):
        load_scenario(tmp_path / "scenario.yaml")


def test_default_rate_is_that_of_the_optimizer() -> None:
    assert load_from_python(method="scaffold")["training"]["lr"] == 0.05
    for name, kind in OPTIMIZERS.items():
        expected = 0.05 if name == "sgd" else inspect.signature(kind).parameters["lr"].default
        assert load_from_python(training={"optimizer": name})["training"]["lr"] == expected, name
    assert load_from_python(training={"optimizer": "adam", "lr": 0.05})["training"]["lr"] == 0.05
