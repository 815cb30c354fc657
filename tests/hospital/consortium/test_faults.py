"""Test operational faults: a wrong clock, a cloned machine, a misconfigured proxy."""

import asyncio
import copy
import json
import random
import socket
from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from p2pftl.core import codes
from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.consortium.standby import relay_until_next_experiment
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.status import StatusBoard
from p2pftl.reporting.report.terminal.live import choose_display
from tests.support.hospital.consent_steps import agree, make
from tests.support.hospital.nodes import FINGERPRINT, Sites, read_error, write_pictures
from tests.support.hospital.site_runs import init_one_site, run_one_site


@pytest.fixture
def sites(tmp_path: Path) -> Sites:
    return Sites.create(tmp_path, "ab")


def swap(caller: StatusBoard, server: StatusBoard) -> None:
    request, reply = caller.build_status_exchange(1), server.build_status_exchange(1)
    server.merge_status_exchange(request)
    caller.merge_status_exchange(reply)


@pytest.mark.parametrize("seed", range(10))
def test_duplicate_site_instance_stops_and_peers_detect_duplication(
    sites: Sites, seed: int
) -> None:
    relay, *copies = (sites.make_transport(name).board for name in "abb")
    for board in random.Random(seed).choices(copies, k=40):
        if not board.is_copy:
            swap(board, relay)
    (survivor,) = (board for board in copies if not board.is_copy)
    assert survivor.has_duplicate_node("b")
    assert relay.has_duplicate_node("b")
    assert not relay.has_duplicate_node("a")


def test_exactly_one_duplicate_site_instance_survives_simultaneous_detection(sites: Sites) -> None:
    first, second = (sites.make_transport("b").board for _ in range(2))
    for _ in range(4):
        swap(first, second)
    assert first.is_copy != second.is_copy


def test_site_instance_cloned_from_memory_snapshot_stops(sites: Sites) -> None:
    relay, original = (sites.make_transport(name).board for name in "ab")
    clone = copy.copy(original)
    for board in (original, original, clone, original):
        swap(board, relay)
    assert (original.is_copy, clone.is_copy) == (False, True)


def test_replayed_old_statuses_do_not_trigger_duplicate_site_detection(sites: Sites) -> None:
    relay, kept = sites.make_transport("a").board, []
    for _ in range(20):
        board = sites.make_transport("b").board
        for _ in range(2):
            swap(board, relay)
            kept.append(relay.build_status_exchange(1))
    for old in (*kept, *reversed(kept)):
        board.merge_status_exchange(old)
        swap(board, relay)
    assert not board.is_copy
    assert not relay.has_duplicate_node("b")


@pytest.mark.slow
def test_node_stopped_by_wrong_system_date_can_resume_after_correction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_pictures(tmp_path / "north/a", 1)
    write_pictures(tmp_path / "north/b", 2)
    init_one_site(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("p2pftl.hospital.site_run.get_today", lambda: guess_date(tmp_path))
        stopped = run_one_site(tmp_path, rounds=8, live={"round_seconds": 0.7})
        assert "9999-01-01" in stopped.output
        again = run_one_site(tmp_path)
        assert "9999-01-01" in again.output
        assert again.exit_code == stopped.exit_code == 3
    assert run_one_site(tmp_path).exit_code == 0
    (file,) = tmp_path.glob("north/site/lung-*/summary.json")
    assert json.loads(file.read_text())["twins"]["ct-01"]["rounds"] == 8


def guess_date(folder: Path) -> date:
    """Return a date that jumps ahead once the twins have begun."""
    has_begun = any(folder.glob("north/site/lung-*/*/*.incarnation"))
    return date(9999 if has_begun else 2000, 1, 1)


def test_standby_node_resumes_when_system_date_is_corrected(
    sites_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make(sites_folder)
    agree(sites_folder)
    admission = validate_and_ask_consent(
        open_site(sites_folder / "south/site"), sites_folder / "lung.federation", str
    )
    years = [2000, 9999, 9999]
    monkeypatch.setattr(
        "p2pftl.hospital.consortium.standby.get_today", lambda: date(years.pop(), 1, 1)
    )
    assert not relay_until_next_experiment(
        admission, view=choose_display(True), time_limit=30
    ).interrupted
    assert not years


@pytest.mark.slow
def test_new_consent_supersedes_consent_dated_in_future(sites_folder: Path) -> None:
    make(sites_folder, name="lung")
    agree(sites_folder)
    (file,) = sites_folder.glob("south/site/consents/*.json")
    given_at = datetime(9999, 1, 1, tzinfo=UTC).isoformat()
    file.write_text(json.dumps(json.loads(file.read_text()) | {"given_at": given_at}))
    make(sites_folder, rounds=7)
    agree(sites_folder)
    assert list_consents(open_site(sites_folder / "south/site"))[-1].terms.outline.rounds == 7


def test_federation_expired_error_shows_system_date(
    sites_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make(sites_folder)
    with monkeypatch.context() as patch:
        patch.setattr("p2pftl.hospital.admission.get_today", lambda: date(9999, 1, 1))
        error = read_error(agree(sites_folder))
    assert error.startswith(codes.FEDERATION_ENDED)
    assert "9999-01-01" in error
    assert agree(sites_folder).exit_code == 0


def test_proxy_authentication_error_gives_hint_without_leaking_password(sites: Sites) -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async def dial() -> None:
        async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
            proxy = f"http://me:wrong-secret@127.0.0.1:{server.sockets[0].getsockname()[1]}"
            identity = sites.by_name["b"].identity_file
            remote = SiteHttpClient(sites.get_card("a"), identity, FINGERPRINT, proxy)
            try:
                await remote.send_request("POST", "/probe", 5, 16)
            finally:
                await remote.close()

    with pytest.raises(RequestFailed, match="USER:PASSWORD@") as failure:
        asyncio.run(dial())
    assert "wrong-secret" not in str(failure.value)


@pytest.mark.parametrize("problem", ["host name is unknown", "cannot be reached"])
def test_unreachable_proxy_is_reported_as_proxy_error(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    def fail(*_arguments: object, **_options: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    async def dial(proxy: str) -> None:
        remote = SiteHttpClient(
            sites.get_card("a"), sites.by_name["b"].identity_file, FINGERPRINT, proxy
        )
        try:
            await remote.send_request("POST", "/probe", 5, 16)
        finally:
            await remote.close()

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    host = "proxy.invalid" if "unknown" in problem else "127.0.0.1"
    with pytest.raises(RequestFailed, match=f"the proxy.* {problem}; check proxy"):
        asyncio.run(dial(f"http://{host}:1"))
