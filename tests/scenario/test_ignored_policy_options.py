"""Under every method, an accepted option of a policy changes the run or is named in a note.

The options come from the registered policies. A new option needs a value in `OPTIONS`.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.scenario.ignored_settings import list_ignored_settings
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import METHODS
from tests.support.setting_effects import is_noted, list_keys, record_run
from tests.support.textbook import write_textbook_scenario

INTERFACES = (
    "aggregator", "algorithm", "cloud", "codec", "exchange", "knowledge", "mixing", "pace",
    "partners", "transfer",
)  # fmt: skip
OPTIONS: dict[tuple[str, str], dict[str, object]] = {
    ("aggregator", "geometric_median"): {"attackers": 3},
    ("aggregator", "krum"): {"attackers": 2},
    ("aggregator", "median"): {"attackers": 3},
    ("aggregator", "nnm"): {"attackers": 2},
    ("aggregator", "trimmed_mean"): {"attackers": 2},
    ("cloud", "clustered"): {
        "eps1": 0.001,
        "eps2": 99,
        "after": 2,
        "gamma": 1,
    },
    ("cloud", "fedadam"): {"lr": 0.1, "beta1": 0.5, "beta2": 0.5, "tau": 0.1},
    ("cloud", "fedavgm"): {"momentum": 0.5, "lr": 0.5},
    ("cloud", "fedbuff"): {"buffer": 3, "lr": 0.5, "power": 2},
    ("cloud", "robust"): {"rule": "krum"},
    ("exchange", "records"): {"head": "shared"},
    ("knowledge", "distil"): {"weight": 0.5, "temperature": 1},
    ("knowledge", "lda"): {
        "shrink": 0.5,
        "min_patients": 35,
        "min_images_per_class": 9,
    },
    ("knowledge", "mutual"): {"kl_weight": 0.5, "keep": "own"},
    ("knowledge", "predictions"): {"images": 8},
    ("knowledge", "regmean"): {"min_patients": 35},
    ("mixing", "similarity"): {"floor": 0.9, "by_quality": False},
    ("pace", "asynchronous"): {"max_staleness": 0, "power": 2, "deadline": 0.001},
    ("partners", "evidence"): {"k": 1},
    ("partners", "fastest"): {"k": 1, "explore": 1},
    ("partners", "pairs"): {"share": 0.5},
    ("partners", "random"): {"k": 2, "directed": True},
    ("transfer", "fedper"): {"layers": 2},
    ("transfer", "head"): {"standardise": False},
    ("transfer", "last_blocks"): {"blocks": 2},
    ("transfer", "lora"): {"rank": 2, "alpha": 1, "dropout": 0.5, "targets": ["0"]},
    ("transfer", "shared_blocks"): {"blocks": 2},
}
EXEMPT = {
    # Tested with the keys of the scenario.
    ("pace", "synchronous"): {"deadline", "catch_up", "witnesses"},
    # These act only on particular data, which the policies' own tests construct.
    ("exchange", "records"): {"suspects"},
    ("knowledge", "predictions"): {"public"},
}
PRECONDITIONS = {
    # Only the rounds between the first and the last discount updates.
    "asynchronous": ["rounds=3", "twins.ct-03.speed=0.2"],
    "clustered": ["cloud.after=0", "cloud.eps1=99", "cloud.gamma=0"],
}
"""Settings that bring about the situation in which a policy's options act."""


def list_ignored_options(file: Path, interface: str, policy: str) -> Iterator[str]:
    """Yield the options of a policy that are accepted, change nothing and get no note."""
    settings = [f"{interface}={{use: {policy}}}", *PRECONDITIONS.get(policy, ())]
    try:
        original = load_scenario(file, settings)
        if is_noted(interface, list_ignored_settings(original)):
            return
        baseline = record_run(original, file.parent)
    except ScenarioError:
        return
    for option, value in OPTIONS[interface, policy].items():
        key = f"{interface}.{option}"
        try:
            changed = load_scenario(file, [*settings, f"{key}={value}"])
            run = record_run(changed, file.parent)
        except ScenarioError:
            continue
        if run == baseline and not is_noted(key, list_ignored_settings(changed)):
            yield f"{key} of {policy}"


def test_every_plugin_option_is_covered_by_ignored_option_check_or_exempt() -> None:
    for interface in INTERFACES:
        for policy in list_policies(interface):
            covered = {*OPTIONS.get((interface, policy), ()), *EXEMPT.get((interface, policy), ())}
            assert set(list_keys(find_policy(interface, policy))) == covered


@pytest.mark.parametrize(("rounds", "expected"), [(5, True), (6, False)])
def test_clustered_run_too_short_to_form_clusters_warns_that_clustering_is_ignored(
    tmp_path: Path, rounds: int, expected: bool
) -> None:
    file = write_textbook_scenario(tmp_path, method="clustered", rounds=rounds)
    assert is_noted("clustering", list_ignored_settings(load_scenario(file))) == expected


@pytest.mark.parametrize(("every", "expected"), [(1, True), (2, False)])
def test_asynchronous_deadline_is_reported_as_ignored_if_the_server_ends_every_round(
    tmp_path: Path, every: int, expected: bool
) -> None:
    pace = {"use": "asynchronous", "deadline": 5}
    file = write_textbook_scenario(tmp_path, method="hybrid", cloud={"every": every}, pace=pace)
    assert is_noted("pace.deadline", list_ignored_settings(load_scenario(file))) == expected


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow_cases(6)
def test_every_plugin_option_affects_the_run_or_is_reported_as_ignored(
    tmp_path: Path, method: str
) -> None:
    topology = {"use": "complete", "twins": 5}
    file = write_textbook_scenario(
        tmp_path, method=method, topology=topology, rounds=2, evaluate={"every": 2}
    )
    ignored = [option for policy in OPTIONS for option in list_ignored_options(file, *policy)]
    assert not ignored, str(ignored)
