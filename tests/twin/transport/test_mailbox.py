"""Each message is accepted once.

What was refused leaves no trace; what is taken out comes in one order whatever order it came in.
"""

import itertools
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core.errors import MessageError
from p2pftl.twin.interfaces import DecodedPayload
from p2pftl.twin.transport.mailbox import (
    DUPLICATE_WINDOW,
    Mailbox,
    ReceivedUpdate,
    keep_latest_updates,
)
from tests.support.twin.mail import PART, header, mailbox, message, receive

POISON = PART.copy()
POISON[0] = math.nan


def get_refusal_code(box: Mailbox, part=PART, **changes: object) -> str:
    with pytest.raises(MessageError) as caught:
        receive(box, *message(part, **changes))
    return caught.value.code


def test_mailbox_rejects_duplicate_sequence_number() -> None:
    box = mailbox()
    receive(box, *message(seq=3))
    assert get_refusal_code(box, seq=3) == "E407"
    assert get_refusal_code(box, seq=3, round=9) == "E407"
    receive(box, *message(seq=4))
    receive(box, *message(seq=3, sender="ct-03"))


def test_mailbox_accepts_out_of_order_messages() -> None:
    box = mailbox()
    for seq in (9, 2, 5):
        receive(box, *message(seq=seq))


def test_mailbox_resets_sequence_and_rejects_old_messages_after_sender_restart() -> None:
    box = mailbox()
    receive(box, *message(seq=3))
    receive(box, *message(seq=3, incarnation=2))
    assert get_refusal_code(box, seq=4) == "E408"
    assert get_refusal_code(box, seq=3, incarnation=2) == "E407"


def test_rejected_message_leaves_mailbox_state_unchanged() -> None:
    box = mailbox()
    receive(box, *message(seq=1))
    assert get_refusal_code(box, POISON, seq=2, incarnation=5) == "E415"
    assert get_refusal_code(box, PART[:4], seq=3, incarnation=5) == "E414"
    assert box.incarnations == {"ct-02": 1}
    receive(box, *message(seq=2))


@pytest.mark.slow
def test_mailbox_rejects_replay_older_than_deduplication_window() -> None:
    box = mailbox()
    for seq in range(2 * DUPLICATE_WINDOW + 10):
        receive(box, *message(seq=seq))
    for seq in (0, 1, DUPLICATE_WINDOW, 2 * DUPLICATE_WINDOW):
        assert get_refusal_code(box, seq=seq) == "E407"
    assert len(box.seen["ct-02"].numbers) <= DUPLICATE_WINDOW
    receive(box, *message(seq=2 * DUPLICATE_WINDOW + 10))


updates = st.builds(
    lambda sender, incarnation, round, seq: ReceivedUpdate(
        header(sender=sender, incarnation=incarnation, round=round, seq=seq),
        DecodedPayload(PART),
        1.0,
    ),
    st.sampled_from(["ct-02", "ct-03"]),
    st.integers(1, 2),
    st.integers(0, 3),
    st.integers(0, 5),
)


@settings(max_examples=40)
@given(
    waiting=st.lists(updates, max_size=8, unique_by=lambda update: update.sort_key), data=st.data()
)
def test_mailbox_returns_updates_sorted_regardless_of_arrival_order(
    waiting: list[ReceivedUpdate], data: st.DataObject
) -> None:
    taken = []
    for order in (waiting, data.draw(st.permutations(waiting))):
        box = mailbox()
        box.waiting.extend(order)
        taken.append(box.pop_updates(lambda update: update.header.round < 2))
        assert all(update.header.round >= 2 for update in box.waiting)
        assert len(taken[-1]) + len(box.waiting) == len(waiting)
    assert taken[0] == taken[1]
    assert taken[0] == sorted(taken[0], key=lambda update: update.sort_key)


@settings(max_examples=40)
@given(st.lists(updates, max_size=8, unique_by=lambda update: update.sort_key))
def test_mailbox_keeps_same_latest_updates_whether_pruned_on_store_or_on_read(
    came: list[ReceivedUpdate],
) -> None:
    one, all_ = mailbox(), mailbox()
    for update in came:
        one.store_update(update, keep_older=False)
        all_.store_update(update, keep_older=True)
    assert all_.waiting == came
    assert [update.sort_key for update in keep_latest_updates(one.waiting)] == [
        update.sort_key for update in keep_latest_updates(all_.waiting)
    ]
    assert len(one.waiting) == len({update.header.sender for update in came})


@settings(max_examples=40)
@given(st.lists(updates, max_size=8, unique_by=lambda update: update.sort_key))
def test_keep_latest_updates_returns_newest_update_per_sender(
    waiting: list[ReceivedUpdate],
) -> None:
    kept = keep_latest_updates(waiting)
    assert [update.header.sender for update in kept] == sorted(
        {update.header.sender for update in waiting}
    )
    for update, other in itertools.product(kept, waiting):
        assert update.header.sender != other.header.sender or update.sort_key >= other.sort_key
