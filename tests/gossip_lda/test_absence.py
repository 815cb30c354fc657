"""The closed-form head while twins or the server are absent."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.scenario.load import load_scenario
from tests.support.runs import CliResult
from tests.support.textbook import run_scenario, write_textbook_scenario

pytestmark = pytest.mark.slow


def run(folder: Path, method: str, *incidents: dict[str, Any], rounds: int = 2) -> CliResult:
    keys = {"knowledge": "lda", "transfer": "head", "rounds": rounds, "incidents": list(incidents)}
    return run_scenario(write_textbook_scenario(folder / method, method=method, **keys))


def read_direction(result: CliResult) -> Any:
    """Return the first twin's head without its scale, which only flooding calibrates."""
    weight = load(result.models["ct-01.safetensors"])["5.weight"]
    return weight / np.linalg.norm(weight)


def leave(twin: str, at: int) -> dict[str, Any]:
    return {"kind": "leave", "twin": twin, "at": at, "unit": "rounds"}


def test_tree_of_statistics_is_refused_if_a_twin_leaves(tmp_path: Path) -> None:
    keys = {"knowledge": "lda", "transfer": "head", "incidents": [leave("ct-03", 2)]}
    with pytest.raises(ScenarioError, match="gossip_lda"):
        load_scenario(write_textbook_scenario(tmp_path, method="gossip_exact", **keys))


def test_mean_of_fewer_records_gives_the_head_of_their_sum(tmp_path: Path) -> None:
    incidents = [leave("ct-03", 1), leave("ct-04", 1)]
    exchange = {"use": "records", "head": "shared"}
    flooded = run_scenario(
        write_textbook_scenario(
            tmp_path, method="gossip_lda", exchange=exchange, incidents=incidents
        )
    )
    averaged = run(tmp_path, "fedavg", *incidents)
    np.testing.assert_allclose(read_direction(averaged), read_direction(flooded), atol=1e-3)


def test_twin_that_never_reaches_the_server_fits_its_local_head(tmp_path: Path) -> None:
    cut_off = run(tmp_path, "fedavg", {"kind": "outage", "twin": "cloud", "at": 0})
    np.testing.assert_allclose(
        read_direction(cut_off), read_direction(run(tmp_path, "local")), atol=1e-5
    )


def test_flooding_waits_for_a_missing_record_only_in_the_first_round(tmp_path: Path) -> None:
    result = run(tmp_path, "gossip_lda", {"kind": "leave", "twin": "ct-03", "at": 0.01}, rounds=5)
    assert [done.t // 60 for done in result.of(events.RoundDone, "ct-01")] == [1, 1, 1, 1, 1]


def test_flooding_twin_that_has_left_by_round_merges_no_more(tmp_path: Path) -> None:
    result = run(tmp_path, "gossip_lda", leave("ct-03", 2))
    assert [merge.round for merge in result.of(events.Merged, "ct-03")] == [0]


def test_secure_sum_waits_two_deadlines_for_a_twin_that_has_left(tmp_path: Path) -> None:
    file = write_textbook_scenario(
        tmp_path,
        method="gossip_lda",
        rounds=5,
        secure_aggregation={"k": 3},
        incidents=[{"kind": "leave", "twin": "ct-03", "at": 0.01}],
    )
    result = run_scenario(file)
    assert [done.t // 60 for done in result.of(events.RoundDone, "ct-01")] == [1, 2, 2, 2, 2]
    assert result.of(events.RecordsMerged, "ct-01")[-1].used == 3


@pytest.mark.parametrize("graph", ["ring", "line"])
@pytest.mark.parametrize("at", [0.01, 15])
def test_twin_that_leaves_costs_flooding_one_deadline(
    graph: str, at: float, tmp_path: Path
) -> None:
    keys = {
        "rounds": 8,
        "links": {"latency": 1},
        "topology": {"use": graph, "twins": 4},
        "pace": {"use": "synchronous", "deadline": 1000},
        "incidents": [{"kind": "leave", "twin": "ct-03", "at": at}],
    }
    result = run_scenario(write_textbook_scenario(tmp_path, method="gossip_lda", **keys))
    assert max(done.t for done in result.of(events.RoundDone)) // 1000 == 1
