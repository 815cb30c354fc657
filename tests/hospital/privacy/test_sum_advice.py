"""Test what the operator is told about a sum that cannot go on."""

from pathlib import Path
from typing import Any

import pytest

from p2pftl.hospital.membership.federation_file import ScenarioSummary
from p2pftl.hospital.network.status import (
    StatisticsSharingStatus,
    StatusBoard,
    TwinState,
    TwinStatus,
)
from p2pftl.hospital.node.presence import PresenceTracker
from p2pftl.hospital.node.sum_waiting import (
    SecureSumScheduler,
    StatisticsSharingProgress,
    get_secure_sum_wait_status,
)
from tests.support.cases import slow
from tests.support.hospital.nodes import Sites

NAMES = "north", "south", "east", "west"
READY = TwinStatus(state="idle", release=StatisticsSharingStatus(cohort="ready", sums=1))
EMPTY = TwinStatus(state="idle", release=StatisticsSharingStatus(cohort="empty", sums=1))
UNSEALED = TwinStatus(state="idle", release=StatisticsSharingStatus(cohort="unsealed", sums=1))
OUTLINE = ScenarioSummary(
    rounds=2,
    receivers=dict.fromkeys(NAMES, NAMES),
    shared=1,
    deadline=60,
    start_with=None,
    new_studies=1,
    secure_sum=3,
    has_private_statistics=True,
)


def hear_statuses(
    folder: Path,
    twins: list[TwinStatus],
    absent: tuple[str, ...] = (),
    declined: tuple[str, ...] = (),
    relay: str = "",
) -> StatusBoard:
    """Return the board of north, once it has heard one status of each site in `NAMES`."""
    sites = Sites.create(
        folder, NAMES, dict.fromkeys({*NAMES} - {*relay.split(",")}, relay) if relay else {}
    )
    north, *others = (
        StatusBoard(
            name, sites.by_name[name].keys.signing, sites.list_members(), 60, {name: twin}.copy
        )
        for name, twin in zip(NAMES, twins, strict=True)
    )
    for board in others:
        if board.site in declined:
            board.announce_decline()
        swap = board.build_status_exchange(1)
        if board.site in absent:
            swap.statuses[board.site] = swap.statuses[board.site].model_copy(update={"age": 99.0})
        north.merge_status_exchange(swap)
    return north


def read_advice(folder: Path, twins: list[TwinStatus], **sites: Any) -> str:
    north = hear_statuses(folder, twins, **sites)
    return " ".join(
        get_secure_sum_wait_status(PresenceTracker(north, OUTLINE)).format_lines("north")
    )


def test_aggregation_status_gives_no_advice_while_no_site_has_new_patients(tmp_path: Path) -> None:
    assert not read_advice(tmp_path, [EMPTY] * 4, absent=("west",))


def test_status_in_later_aggregation_names_awaited_site_without_suggesting_opt_out(
    tmp_path: Path,
) -> None:
    advice = read_advice(tmp_path, [EMPTY, READY, READY, READY])
    assert "next sum waits for north" in advice
    assert "decline" not in advice


def test_aggregation_status_shows_whether_absent_site_has_approved_its_cohort(
    tmp_path: Path,
) -> None:
    advice = read_advice(tmp_path, [READY, READY, UNSEALED, READY], absent=("east", "west"))
    assert "east (absent), west (absent, but has sealed" in advice


@pytest.mark.parametrize("state", ["alone", slow("waiting"), slow("idle")])
def test_disconnected_site_reports_waiting_without_claiming_zero_privacy_cost(
    tmp_path: Path, state: TwinState
) -> None:
    own = READY.model_copy(update={"state": state})
    advice = read_advice(tmp_path, [own, READY, READY, READY], absent=NAMES[1:])
    assert "waits for south" in advice
    assert "costs no budget" not in advice


def test_too_few_sites_for_aggregation_are_reported_even_without_new_patients(
    tmp_path: Path,
) -> None:
    assert "Too few sites" in read_advice(tmp_path, [EMPTY] * 4, declined=("south", "west"))


@pytest.mark.parametrize(
    ("declined", "open_sum", "awaits_scores", "way_out"),
    [
        ((), (), False, "--close-roster"),
        slow((), (), True, "--close-roster"),
        ((), NAMES, False, "--remove"),
        slow((), NAMES, True, "without a public AUROC"),
        slow(("east",), (), False, "new experiment"),
    ],
)
def test_sum_that_needs_site_with_lost_release_names_it_and_the_way_out(
    tmp_path: Path,
    declined: tuple[str, ...],
    open_sum: tuple[str, ...],
    awaits_scores: bool,
    way_out: str,
) -> None:
    ready = StatisticsSharingStatus(cohort="ready", open_sum=open_sum, awaits_scores=awaits_scores)
    releases = [ready, ready, ready, StatisticsSharingStatus(cohort="lost")]
    twins = [TwinStatus(state="idle", release=one) for one in releases]
    advice = read_advice(tmp_path, twins, declined=declined)
    assert "west (has lost" in advice
    assert way_out in advice


@pytest.mark.parametrize(
    ("absent", "declined", "ends"),
    [
        (("west",), ("west",), True),
        (("west",), (), False),
        (("east",), ("west",), False),
        (NAMES[1:], ("west",), False),
    ],
    ids=["declined and off", "only off", "another is off", "cut off"],
)
def test_first_sum_is_given_up_only_for_declined_member_that_stays_off(
    tmp_path: Path, absent: tuple[str, ...], declined: tuple[str, ...], ends: bool
) -> None:
    release = StatisticsSharingStatus(cohort="empty", open_sum=NAMES)
    board = hear_statuses(
        tmp_path, [TwinStatus(state="idle", release=release)] * 4, absent, declined
    )
    outline = OUTLINE.model_copy(update={"new_studies": None})
    scheduler = SecureSumScheduler("north", PresenceTracker(board, outline))
    progress = StatisticsSharingProgress(release, needs_round=True)
    verdicts = [scheduler.should_give_up(now, progress) for now in (0, 119, 121)]
    assert verdicts == [False, False, ends]


class LateSite:
    """North's scheduler in a fixed run, in which west is late for a round at every other check."""

    def __init__(self, folder: Path, own: StatisticsSharingStatus, late: StatisticsSharingStatus):
        outline = OUTLINE.model_copy(update={"new_studies": None, "secure_sum": 4})
        others = [TwinStatus(state="idle", round=9, release=own)] * 3
        self.views = [
            PresenceTracker(
                hear_statuses(
                    folder / state, [*others, TwinStatus(state=state, round=8, release=late)]
                ),
                outline,
            )
            for state in ("idle", "training")
        ]
        self.scheduler = SecureSumScheduler("north", self.views[0])

    def at(self, second: int) -> SecureSumScheduler:
        self.scheduler._presence = self.views[second % 2]
        return self.scheduler


def test_late_site_does_not_keep_the_others_adding_rounds(tmp_path: Path) -> None:
    ready = StatisticsSharingStatus(cohort="ready")
    sites = LateSite(tmp_path, ready, ready)
    progress = StatisticsSharingProgress(ready, needs_round=True)
    starts = [now for now in range(100) if sites.at(now).may_start_round(now, 9, progress)]
    assert starts == [0, 2, 4, 8, 16, 32, 64]


def test_late_site_with_lost_release_does_not_postpone_the_end(tmp_path: Path) -> None:
    ready = StatisticsSharingStatus(cohort="ready", awaits_scores=True)
    sites = LateSite(tmp_path, ready, ready.model_copy(update={"cohort": "lost"}))
    progress = StatisticsSharingProgress(ready, needs_round=True)
    verdicts = [sites.at(now).should_give_up(now, progress) for now in range(200)]
    assert verdicts.index(True) == 2 * OUTLINE.deadline


STAR = {"receivers": dict.fromkeys(NAMES, ("west",)) | {"west": NAMES[:3]}}


@pytest.mark.parametrize(
    ("changes", "relay", "absent", "ends"),
    [
        ({}, "", ("west",), False),
        slow({"secure_sum": 4}, "", (), True),
        slow({"secure_sum": 4, "new_studies": 1}, "", (), False),
        slow(STAR, "", ("west",), True),
        (STAR, "", (), False),
        slow({}, "west", NAMES[1:], True),
        slow({}, "west", (), False),
        slow({}, "west,east", NAMES[1:], False),
    ],
)
def test_decline_before_any_roster_ends_a_fixed_run_only_if_no_sum_is_possible(
    tmp_path: Path, changes: dict[str, Any], relay: str, absent: tuple[str, ...], ends: bool
) -> None:
    release = StatisticsSharingStatus(cohort="ready")
    twins = [TwinStatus(state="idle", release=release)] * 4
    board = hear_statuses(tmp_path, twins, absent, ("west",), relay)
    outline = OUTLINE.model_copy(update={"new_studies": None} | changes)
    scheduler = SecureSumScheduler("north", PresenceTracker(board, outline))
    progress = StatisticsSharingProgress(release, needs_round=True)
    assert [scheduler.should_give_up(now, progress) for now in (0, 121)] == [False, ends]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("changes", "declined", "ends"),
    [
        (STAR, ("west",), True),
        (STAR, (), False),
        (STAR | {"new_studies": 1}, ("west",), False),
        ({}, ("west",), False),
    ],
)
def test_fixed_run_without_a_sum_ends_only_if_all_partners_have_declined(
    tmp_path: Path, changes: dict[str, Any], declined: tuple[str, ...], ends: bool
) -> None:
    board = hear_statuses(tmp_path, [TwinStatus(state="alone")] * 4, ("west",), declined)
    outline = OUTLINE.model_copy(update={"new_studies": None, "secure_sum": None} | changes)
    scheduler = SecureSumScheduler("north", PresenceTracker(board, outline))
    assert [scheduler.should_give_up(now, None) for now in (0, 121)] == [False, ends]
