"""Test continual learning: when training cycles start, and incompatible settings."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.network.status import TwinStatus
from p2pftl.hospital.node.cycles import find_next_pause_round
from tests.support.cases import slow
from tests.support.hospital.nodes import federate, init_sites, p2pftl, read_error


@pytest.mark.parametrize(
    ("completed", "others", "has_news", "goal"),
    [
        (0, [], False, 0),
        (0, [(0, 0)], True, 3),
        (3, [(3, 3), (3, 3)], False, 3),
        (4, [(3, 3)], False, 6),  # a cycle is always finished
        (3, [(3, 3), (3, 6)], False, 6),  # another twin has begun one
        (3, [(6, 6)], False, 6),  # it was away for that one
        (3, [(2, 3)], False, 3),  # a slower twin is no reason
        (3, [(12, 12)], False, 15),  # it missed whole cycles, so the others must send again
    ],
)
def test_twin_completes_training_cycle_started_by_any_peer(
    completed: int, others: list[tuple[int, int]], has_news: bool, goal: int
) -> None:
    statuses = [TwinStatus(round=round, goal=their_goal) for round, their_goal in others]
    assert find_next_pause_round(completed, 3, statuses, has_news) == goal


@pytest.mark.parametrize(
    "changes",
    [
        {"privacy": {"epsilon": 6}, "transfer": "head"},
        slow({"fine_tune": 1}),
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_continual_learning_rejects_settings_that_need_final_round(
    tmp_path: Path, changes: dict[str, Any]
) -> None:
    init_sites(tmp_path)
    result = federate(tmp_path, live={"new_studies": 5}, **changes)
    assert read_error(result)
    assert "live.new_studies" in result.output
    assert next(iter(changes)) in result.output


def test_site_init_defaults_to_loopback_dicom_receiver_without_predictions(tmp_path: Path) -> None:
    command = "site", "init", "north", "--via=south", "--scanner=ct-01=CT01"
    assert read_error(p2pftl(tmp_path, *command)).startswith(codes.INVALID_OPTIONS)
    assert not (tmp_path / "site").exists()
    assert p2pftl(tmp_path, *command, "--caller=PACS").exit_code == 0
    config = open_site(tmp_path / "site").config
    assert config.scanners["ct-01"].matches("ct01", "", "PACS")
    assert config.pacs is not None
    assert (config.pacs.callers, config.pacs.answers) == (("PACS",), None)
    assert config.pacs.bind_address == ("127.0.0.1", 11112)
