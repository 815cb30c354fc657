"""Test validation of the early stopping section, `stop`."""

import pytest

from p2pftl.core.errors import DataError
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.sections import StopSection
from tests.support.scenario.scenario_text import Refusal, Write


def test_early_stopping_config_parses_metric_and_patience(write: Write) -> None:
    scenario = load_scenario(write(stop="{metric: loss, patience: 3}"))
    assert scenario.stop == StopSection("loss", 3, 0.0)


@pytest.mark.parametrize(
    ("stop", "code", "says"),
    [
        ("{metric: acuracy, patience: 3}", "E128", "did you mean accuracy?"),
        ("{metric: map_50, patience: 3}", "E128", "map_50 is not measured on validation images"),
        ("{metric: accuracy, patience: 0}", "E118", "must be >= 1"),
        ("{metric: accuracy, patience: 3, min_delta: -1}", "E118", "must be >= 0"),
    ],
)
def test_early_stopping_rejects_invalid_metric_patience_or_min_delta(
    refusal: Refusal, stop: str, code: str, says: str
) -> None:
    error = refusal(stop=stop)
    assert error.code == code
    assert says in str(error)


def test_early_stopping_requires_validation_images(write: Write) -> None:
    one_patient_each = "{use: synthetic_ct, patients: 10, test: 0.2}"
    rule = "{metric: accuracy, patience: 3}"
    scenario = load_scenario(write(data=one_patient_each, stop=rule))
    with pytest.raises(DataError, match=r"E304 .*`stop`"):
        build_federation(scenario)
