"""Fuzz twins and clouds: bad messages are refused with a code, and honest twins go on.

`python -m tests.fuzzing` sends 25 times as many.
"""

import math

import pytest

from p2pftl.twin.security.keys import ParticipantKeys
from p2pftl.twin.transport.messages import HEADER_INTEGER_RANGES
from tests.fuzzing.__main__ import fuzz_messages
from tests.fuzzing.fuzz import Mode


@pytest.mark.parametrize(
    ("mode", "messages", "codes"),
    [
        ("forged", 4_000, {"accepted", "E412", "E420", "E421", "E422", "E423", "E424", "E425"}),
        ("mutated", 10_000, {"E401", "E402", "E403", "E404", "E412"}),
        ("damaged", 30_000, {"E401", "E406", "E411", "E419"}),
    ],
)
@pytest.mark.slow
def test_fuzzed_messages_do_not_disrupt_honest_participants(
    mode: Mode, messages: int, codes: set[str]
) -> None:
    outcomes, failed = fuzz_messages(mode, messages)
    assert not failed
    assert codes <= outcomes.keys()


@pytest.mark.slow
@pytest.mark.parametrize("defence", ["signatures", "round limit", "integer ranges"])
def test_message_fuzzer_detects_disabled_security_check(
    defence: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if defence == "signatures":
        monkeypatch.setattr(ParticipantKeys, "is_signed_by", lambda *_: True)
    elif defence == "round limit":
        monkeypatch.setattr("p2pftl.twin.inbox.find_round_limit", lambda *_, **__: math.inf)
    else:
        monkeypatch.setitem(HEADER_INTEGER_RANGES, "incarnation", range(2**64))
        monkeypatch.setitem(HEADER_INTEGER_RANGES, "seq", range(2**64))
    _, failed = fuzz_messages("damaged" if defence == "signatures" else "forged", 5000)
    assert failed
