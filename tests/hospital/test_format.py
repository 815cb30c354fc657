"""The protocol and the features change only together with their versions.

formats/ holds a description of each version. After raising a version in `membership/records.py`,
run this file once to write the new description. Never edit that of a released version.
"""

import hashlib
import json
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from p2pftl.core.utils.state_codec import join_byte_chunks, pack_state
from p2pftl.data.sources.dicom import Dicom
from p2pftl.gossip_lda.contributor_flags import sign_flag
from p2pftl.gossip_lda.private import exchange
from p2pftl.gossip_lda.record_store import HEAD_BYTES
from p2pftl.gossip_lda.secure_sum import STATISTICS_PURPOSE, compute_batch, get_estimator
from p2pftl.hospital.holdout import list_site_samples
from p2pftl.hospital.membership.cards import MemberList
from p2pftl.hospital.membership.consent import Consent, list_settings
from p2pftl.hospital.membership.decisions import Seal
from p2pftl.hospital.membership.federation_file import read_federation
from p2pftl.hospital.membership.records import FEATURES_VERSION, PROTOCOL_VERSION, Signed
from p2pftl.hospital.network.status import DeclineNotice, SiteStatus, Swap
from p2pftl.hospital.pacs.training_data import LabelledSeries
from p2pftl.hospital.privacy.sealed_cohort import hash_samples
from p2pftl.learning.networks.model_file import CARD_FORMAT
from p2pftl.twin.interfaces import DeviceStatus
from p2pftl.twin.secure_aggregation.contributor import CONTRIBUTOR_TYPES
from p2pftl.twin.secure_aggregation.masking import Roster, mask_values
from p2pftl.twin.secure_aggregation.wire import SecureSumSerializer, TreeSumStatus
from p2pftl.twin.security.keys import KeyRing, ParticipantKeys, PrivateKeys
from p2pftl.twin.transport.wire_format import MESSAGE_PREFIX, MESSAGE_VERSION, WIRE_TYPES
from tests.support.hospital.federations import (
    make_private,
)
from tests.support.hospital.nodes import (
    federate,
    read_fingerprint,
)
from tests.support.hospital.pacs_studies import (
    encode,
    make_series,
)
from tests.support.hospital.table_sites import (
    federate_and_seal,
    run_nodes,
)

FORMATS = Path(__file__).with_name("formats")
STATE_TYPES = {"TwinState", "Attendance", "BestModel"}


def read_pinned(name: str, present: dict[str, Any]) -> Any:
    file = FORMATS / f"{name}.json"
    if not file.exists():
        file.write_text(json.dumps(present, indent=2) + "\n")
        pytest.fail(f"wrote {file.name}; commit it, and give the new format in the changelog")
    return json.loads(file.read_text())


def digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def drop_prose(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    return {
        key: drop_prose(part) for key, part in schema.items() if key not in ("description", "title")
    }


def summarise(values: Any) -> list[float]:
    """Return a few numbers that depend on the size, scale and order of the values."""
    flat = np.abs(np.ravel(values).astype(float))
    return [len(flat), float(np.linalg.norm(flat)), float(flat @ np.linspace(0, 1, len(flat)))]


@pytest.fixture(scope="module")
def example(tmp_path_factory: pytest.TempPathFactory) -> SimpleNamespace:
    """A private run of one site, with its release before the noise, and a DICOM series."""
    folder = tmp_path_factory.mktemp("format")
    seen = SimpleNamespace(folder=folder)

    def watch_batch(twin: Any, rows: Any, noise_share: float) -> Any:
        seen.release = compute_batch(twin, rows, 0.0)
        seen.record = get_estimator(twin).statistics.record
        seen.record_format = twin.task.record_format
        return compute_batch(twin, rows, noise_share)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(exchange, "compute_batch", watch_batch)
        run_nodes(*federate_and_seal(folder, 1, **make_private(folder), rounds=1))
    (folder / "dicom").mkdir()
    for number, image in enumerate(make_series()):
        (folder / f"dicom/{number}.dcm").write_bytes(encode(image))
    source = Dicom(str(folder / "dicom"), 16, "manufacturer", classes=("GE", "SIEMENS"))
    seen.catalogue = list_site_samples(source, 0)
    seen.pixels = source.read(seen.catalogue.samples).pixels
    return seen


def test_features_match_their_version(example: SimpleNamespace) -> None:
    present = {
        "DICOM pixels": summarise(example.pixels),
        "exact statistics": summarise(example.record.values),
        "clipped statistics": summarise(example.release),
    }
    pinned = read_pinned(f"features-{FEATURES_VERSION}", present)
    assert present == {key: pytest.approx(values, rel=1e-3) for key, values in pinned.items()}


def test_protocol_matches_its_version(example: SimpleNamespace, monkeypatch) -> None:
    # A saved state's number may rise: none leaves its site, and older ones are converted.
    monkeypatch.setattr("p2pftl.core.utils.state_codec.STATE_SCHEMA", 13)
    private = {name: PrivateKeys(name.encode() * 32, name.encode() * 32) for name in "ab"}
    ring = KeyRing({name: own.derive_public_keys() for name, own in private.items()}, bytes(32))
    keys = ParticipantKeys("a", private["a"], ring)
    roster = Roster((("a", 1), ("b", 1)))
    site: Any = SimpleNamespace(secret=bytes(32))
    file = read_federation(example.folder / "lung.federation")
    with_scores = make_private(example.folder) | {"secure_aggregation": {}}
    with_scores["privacy"]["evaluate"] = True
    read_fingerprint(federate(example.folder, sites="north", **with_scores))
    parts: dict[str, object] = {
        "envelopes": (MESSAGE_VERSION, MESSAGE_PREFIX.format, HEAD_BYTES, CARD_FORMAT),
        "saved state": bytes(join_byte_chunks(pack_state((roster, np.arange(3.0))))),
        "signature": Signed.sign(DeclineNotice(site="a"), bytes(32), bytes(32)).signature,
        "masks": mask_values(np.arange(3.0), roster, keys, 0).tolist(),
        "contributor flags": sign_flag(True, roster, STATISTICS_PURPOSE, "ab", keys).tolist(),
        "sum status": SecureSumSerializer("ab")
        .pack_status(TreeSumStatus(1, roster=roster))
        .tolist(),
        "record length": example.record_format.count_factor_bytes(5),
        "sealed files": hash_samples(site, example.catalogue),
        "sealed series": LabelledSeries("1", "2", "3", 4, "a").digest,
        # Each site loads the scenario, and compares its own outline with the organiser's.
        "scenario keys": sorted(list_settings(file)),
        "outline": file.terms.outline,
        "outline of two sums": read_federation(file.path).terms.outline,
    }
    for record in (Consent, Seal, MemberList, SiteStatus, Swap):
        parts[record.__name__] = drop_prose(record.model_json_schema())
    for kind in (DeviceStatus, *CONTRIBUTOR_TYPES):
        parts[kind.__name__] = [field.name for field in fields(kind)]
    parts["MessageHeader"] = [*WIRE_TYPES]
    present = {name: digest(part) for name, part in parts.items()}
    pinned = read_pinned(f"protocol-{PROTOCOL_VERSION}", present)
    # The fields of a saved state belong to its own number, and tests/stored/formats pins them.
    assert present == {name: pinned[name] for name in pinned.keys() - STATE_TYPES}
