"""Test every registered pace: deadlines, and no greater weight for an older update."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.policies.pace import Asynchronous, Synchronous
from p2pftl.twin.interfaces import Pace

every = pytest.mark.parametrize(
    "pace",
    [find_policy("pace", name)() for name in sorted(list_policies("pace"))],
    ids=lambda pace: type(pace).__name__,
)
times = st.floats(0, 1e9)


@every
@given(sent_at=times, all_came=st.booleans())
def test_round_never_closes_before_update_is_sent(
    pace: Pace, sent_at: float, all_came: bool
) -> None:
    assert pace.closing_time(sent_at, all_came) >= sent_at
    assert pace.closing_time(sent_at, True) <= pace.closing_time(sent_at, False)


@every
@given(lag=st.integers(-100, 100))
def test_staleness_weight_starts_at_one_and_never_increases(pace: Pace, lag: int) -> None:
    assert pace.discount(0) == 1.0
    assert 0.0 <= pace.discount(lag + 1) <= 1.0
    assert lag < 0 or pace.discount(lag + 1) <= pace.discount(lag)


def test_synchronous_round_waits_for_deadline_and_drops_wrong_round_updates() -> None:
    assert Synchronous(7.0).closing_time(3.0, all_received=False) == 10.0
    assert Synchronous(7.0).closing_time(3.0, all_received=True) == 3.0
    assert [Synchronous().discount(lag) for lag in (-1, 0, 1)] == [0.0, 1.0, 0.0]


def test_asynchronous_round_never_waits_and_discounts_stale_updates() -> None:
    pace = Asynchronous(max_staleness=4, power=0.5)
    assert pace.closing_time(3.0, all_received=False) == 3.0
    assert [pace.discount(lag) for lag in (-2, 0, 3, 4, 5)] == [
        1.0,
        1.0,
        0.5,
        pytest.approx(5**-0.5),
        0.0,
    ]
    assert Asynchronous(power=0.0).discount(50) == 1.0
