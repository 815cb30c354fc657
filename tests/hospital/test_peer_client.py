"""The client resumes broken transfers, and uses the next inbox when one is gone."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.hospital.nodes import MESSAGE_BYTES, Sites, make_id, wait_until
from tests.support.hospital.peer_client import BreakingProxy, run_client

CONTENT = os.urandom(MESSAGE_BYTES)


@pytest.mark.slow
def test_uploads_and_downloads_resume_after_connection_resets(tmp_path: Path) -> None:
    sites = Sites.create(tmp_path, "abc", via={"b": "a", "c": "a"})
    message, up, down = make_id("c", "b"), BreakingProxy(), BreakingProxy()
    sender, receiver = sites.make_transport("b"), sites.make_transport("c")

    async def check() -> None:
        async with (
            sites.serve("a") as relay,
            run_client(sender, up) as client,
            run_client(receiver, down),
        ):
            client.outbox.get_path(message).write_bytes(CONTENT)
            client.send(message)
            await wait_until(receiver.inbox.list_messages)
            await wait_until(
                lambda: not (relay.inbox.list_messages() or client.outbox.list_messages())
            )

    asyncio.run(check())
    assert receiver.inbox.get_path(replace(message, relay="a")).read_bytes() == CONTENT
    assert (up.resets, down.resets) == (3, 3)
    assert max(up.carried, down.carried) < 1.6 * len(CONTENT)  # starting anew would take 1.86


@pytest.mark.slow
def test_message_delivery_fails_over_to_second_relay(tmp_path: Path) -> None:
    sites = Sites.create(tmp_path, "abcd", via={"c": "a,b", "d": "a,b"})
    message, sender, receiver = (
        make_id("d", "c"),
        sites.make_transport("c"),
        sites.make_transport("d"),
    )

    async def check() -> None:
        async with sites.serve("b"), run_client(sender) as client, run_client(receiver):
            client.outbox.get_path(message).write_bytes(b"model")
            client.send(message)
            await wait_until(receiver.inbox.list_messages)
            await wait_until(lambda: sender.board.is_online("d"))
            assert (client.problems["a"], client.problems["b"]) == ("connection refused", "")

    asyncio.run(check())
