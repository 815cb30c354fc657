"""The formats of the files in the folders of runs and comparisons."""

import math
import struct
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pftl.core.formats.stored_format import StoredFormat, find_number, keep_content

type _Content = dict[str, Any]

UNKNOWN_RELEASE = "0.6.0 or earlier"
IDENTITY_FILES = (Path("identity.json"), Path("code/identity.json"))
"""Where a run folder has its identity record: now, and in format 0."""
DIGESTED_CONSTANTS: Mapping[str, _Content] = {"PredictionsRecorded": {"probabilities": b""}}
"""Removed fields that still count in a run's digest, so that stored digests stay comparable."""
_UNNUMBERED_CARDS = ("0.1.", "0.2.", "0.3.", "0.4.")
_PROOF_13 = struct.Struct(">Q32s64s")  # round, digest and signature, before the name


def _convert_event_0(fields: _Content, kind: str) -> _Content:
    """Name the release in the plan, and turn the probabilities of version 0.2 into logits."""
    if kind == "RunPlanned":
        release = "0.7.0" if "method" in fields else UNKNOWN_RELEASE
        return fields | {"format": 1, "releases": ((release, 0),)}
    if kind == "PredictionsRecorded" and (shares := fields.pop("probabilities", b"")):
        # A byte gives 255ths, so 0 stands for anything below half of one.
        logits = [math.log(max(share, 0.25) / 255) for share in shares]
        return fields | {"logits": struct.pack(f"<{len(logits)}f", *logits)}
    return fields


def _convert_summary_0(summary: _Content) -> _Content:
    """State that one release has computed all rounds. No other could resume the run."""
    release = summary.get("versions", {}).get("p2pftl", UNKNOWN_RELEASE)
    done = max((twin.get("rounds", 0) for twin in summary.get("twins", {}).values()), default=0)
    spans = [{"release": release, "first_round": 1, "last_round": done}] if done else []
    return {"method": ""} | summary | {"releases": spans}


def _convert_identity_0(record: _Content) -> _Content:
    """Add what only later releases record. Version 0.7.0 alone wrote this, on Python 3.14."""
    return {"fingerprints": {}, "modules": []} | record | {"python": "3.14", "inputs": {}}


def _convert_state_13(fields: _Content, kind: str, types: Mapping[str, Any]) -> _Content:
    """Unpack the proofs of rounds, and give each field of a header one meaning.

    Messages in transit stay sealed, and are opened when they arrive.
    """
    if kind == "MessageInTransit":
        del fields["cached_hash"]
    elif kind == "MessageHeader":
        del fields["sha256"]
        if fields["kind"] in ("answer", "roster", "aborted"):
            rounds = {"counted_round": fields["degree"] - 1, "reached_round": fields["last_merged"]}
            fields |= rounds | {"degree": 0, "last_merged": -1}
    elif kind in ("TwinCheckpoint", "CloudCheckpoint"):
        fields["round_proofs"] = [
            types["RoundProof"](proof[_PROOF_13.size :].decode(), *_PROOF_13.unpack_from(proof))
            for proof in fields["round_proofs"]
        ]
    return fields


def find_card_number(card: Mapping[str, Any]) -> int:
    """Return the format of a model card. Those up to version 0.4 state 1, but lack needed keys."""
    return 0 if str(card.get("version")).startswith(_UNNUMBERED_CARDS) else find_number(card)


def find_state_number(stated: int, header: bytes) -> int:
    """Return the format of a state file, given its number and its packed fields.

    A checkpoint of version 0.6.0 states 13 too. It lacks fields, and their defaults would make its
    twins miss every further round.
    """
    lacks_fields = b"cached_images" not in header and b"ParticipantCheckpoint" in header
    return 12 if stated == 13 and lacks_fields else stated


EVENT_LOG = StoredFormat("event log", [_convert_event_0])
"""Its steps convert the fields of one event, given its kind."""
SUMMARY = StoredFormat("summary", [_convert_summary_0])
IDENTITY = StoredFormat("identity of the run", [_convert_identity_0])
ORIGINS = StoredFormat("record of the code's origins", [lambda origins: {"origins": origins}])
PROFILES = StoredFormat("file of the data profiles", [lambda twins: {"twins": twins}])
AUDIT = StoredFormat("privacy audit", [keep_content])
PUBLIC_CHECK = StoredFormat("check of the public model", [keep_content])
CHECKPOINT = StoredFormat(
    "saved state",
    [_convert_state_13],
    oldest=13,
    older_fix="continue with the release that wrote it, or delete the folder state to begin again",
)
"""Its steps convert the fields of one dataclass, given its name and all types by name."""
MODEL_CARD = StoredFormat("model file", oldest=1)
COMPARISON = StoredFormat("comparison", [keep_content])
CHARTS = StoredFormat("file of the charts", [lambda charts: {"charts": charts}])
EVALUATION = StoredFormat("evaluation", [keep_content])
"""The results of `evaluate` and `what-if`."""
