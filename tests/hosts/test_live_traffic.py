"""Test that live traffic leaks no patient data, and that interrupted transfers resume."""

import hashlib
import io
import json
import re
import shutil
import time
import zipfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
import pydicom
import pytest

from p2pftl.hospital.membership.federation_file import read_federation
from p2pftl.hospital.network.spool import MessageId
from p2pftl.twin.security.encryption import MessageCipher
from p2pftl.twin.security.key_files import KeyFolder
from p2pftl.twin.transport.wire_format import Message
from tests.support import canaries
from tests.support.hosts.hospitals import PORT, Hospital, add_three, federate, wait_until
from tests.support.hosts.namespaces import ROOT, Network
from tests.support.hosts.traffic_tap import TAP

pytestmark = pytest.mark.live

BLOCK = 32  # any 64 bytes in a row hold a whole aligned block
LARGE = 45_000_000


def cut_blocks(secrets: Iterable[bytes]) -> set[bytes]:
    """Return the aligned blocks that are varied enough not to occur by chance."""
    blocks = (one[at : at + BLOCK] for one in secrets for at in range(0, len(one), BLOCK))
    return {block for block in blocks if len(block) == BLOCK and len(set(block)) > 8}


def find_blocks(content: dict[str, bytes], blocks: set[bytes]) -> list[str]:
    """Return the names of the contents that hold one of the blocks, at any offset."""
    return [
        name
        for name, text in content.items()
        if not blocks.isdisjoint(text[at : at + BLOCK] for at in range(len(text)))
    ]


def list_messages(streams: Iterable[bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield the messages in HTTP streams: uploads with their identifiers, downloads with ""."""
    pieces: dict[str, dict[int, bytes]] = defaultdict(dict)
    for rest in streams:
        while rest:
            head, _, rest = rest.partition(b"\r\n\r\n")
            length = int([0, *re.findall(rb"Content-Length: (\d+)", head)][-1])
            body, rest = rest[:length], rest[length:]
            if put := re.match(rb"PUT /messages/(\S+)\?size=\d+&offset=(\d+)", head):
                pieces[put[1].decode()] |= {int(put[2]): body} if body else {}
            elif body and b"application/octet-stream" in head and head.startswith(b"HTTP"):
                yield "", body
            else:
                known = rb"HTTP/1.1 |POST /status |(GET|DELETE) /messages|GET /proposal/number "
                assert re.match(known, head)
    for name, parts in pieces.items():
        yield name, b"".join(parts[offset] for offset in sorted(parts))


def decrypt(content: bytes, sender: str, receiver: Hospital) -> Message:
    members = read_federation(receiver.home / "lung.federation").list_members()
    members.set_confirmed_fingerprints([card.fingerprint for card in members.listed.cards])
    keys = KeyFolder(members.make_key_ring(), folder=receiver.site / "keys")
    end = 4 + int.from_bytes(content[:4], "big")
    message = Message(content[4:end], np.frombuffer(content[end:], np.uint8))
    return MessageCipher(keys.get_keys(receiver.twin)).decrypt(message, sender)


def test_live_traffic_contains_no_patient_data_or_plaintext_weights(net: Network) -> None:
    north, south, west = sites = add_three(net)
    for site in sites:
        shutil.rmtree(site.data)
        ward = canaries.canary("ward")
        studies, table, words = canaries.hospital(site.data / ward)
        table.rename(studies / "manifest.csv")
        site.options[-1] = f"{site.twin}={studies}"
        site.options.append("--share-scores")
        (tap := site.home / "tap").mkdir()
        (tap / "sitecustomize.py").write_text(TAP)
        site.prefix = ["env", f"PYTHONPATH={tap}:{ROOT}"]
    words.append(ward)
    federate(sites, rounds=4, data={"use": "dicom", "path": ".", "classes": ["a", "b"], "size": 32})
    for site in sites:
        site.start()
    relayed: dict[str, bytes] = {}
    west.reach(1)
    west.host.cut()  # so that its messages stay on the relay's disk
    wait_until(lambda: [*north.folder.glob("inbox/ct-03~ct-02~*")])
    relayed |= canaries.everything(north.folder / "inbox")
    west.host.restore()
    for site in sites:
        site.finish()

    sent, opened, models, count = {}, {}, [], 0
    by_twin, logged = {site.twin: site for site in sites}, {}
    for site in sites:
        lines = (site.folder / "sent" / f"messages-{site.twin}.jsonl").read_text().splitlines()
        logged |= {line["sha256"]: line for line in map(json.loads, lines)}
    for site in sites:
        streams = {file.name: file.read_bytes() for file in site.home.glob("tap/*.tls")}
        sent |= streams
        senders = set()
        for name, content in list_messages(streams.values()):
            line = logged[hashlib.sha256(content).hexdigest()]
            assert not name or name.startswith(f"{line['receiver']}~{site.twin}~")
            message = decrypt(content, line["sender"], by_twin[line["receiver"]])
            models.append(message.payload.tobytes())
            opened[line["sha256"]] = message.head + models[-1]
            senders.add(line["sender"])
            count += 1
        assert site.twin in senders
    assert opened.keys() == logged.keys()
    papers = {site.name: (site.home / f"{site.name}.card").read_bytes() for site in sites}
    papers["federation"] = (north.home / "lung.federation").read_bytes()
    with zipfile.ZipFile(io.BytesIO(papers["federation"])) as archive:
        papers |= {name: archive.read(name) for name in archive.namelist()}
    # The relay has a twin too: its state and models hold parameters, its cache its own patients.
    disk, own = canaries.everything(north.site), "state/|models/|^cache/decoded/"
    relayed |= {name: text for name, text in disk.items() if not re.search(own, name)}
    assert (north.site / "cache" / "decoded").stat().st_mode & 0o077 == 0
    files = sorted(south.data.rglob("*.dcm"))
    pixels = cut_blocks(pydicom.dcmread(file).PixelData for file in files)
    finals = [(s.folder / "models" / f"{s.twin}.safetensors").read_bytes() for s in sites]
    parameters = cut_blocks([*models, *(m[8 + int.from_bytes(m[:8], "little") :] for m in finals)])
    del relayed["site.yaml"]  # names the relay's own data folder

    assert not canaries.leaks(sent | relayed | papers | opened, words)
    assert not find_blocks(sent | relayed | papers, pixels | parameters)
    assert not find_blocks(opened, pixels)
    # The search finds each kind in what does hold it, and a name that does leave.
    control = {"file": b"x" + files[0].read_bytes(), "model": b"x" + models[0][1001:1065]}
    assert len(canaries.leaks(control, words)) > len(canaries.TEXTS)
    assert find_blocks(control, pixels) == ["file"]
    assert find_blocks(control, parameters) == ["model"]
    assert find_blocks(opened, parameters) == [*opened]
    for content in sent, relayed, papers:
        assert canaries.leaks(content, [south.twin])
    size = sum(map(len, sent.values()))
    print(f"{len(words)} canaries, {size} bytes, {len(logged)} messages in {count} transfers")


@pytest.mark.parametrize("route", ["direct", "relayed"])
def test_large_message_transfer_resumes_after_connection_resets(net: Network, route: str) -> None:
    north, south, west = sites = add_three(net)
    federate(sites)
    path = [south, north] if route == "direct" else [south, north, west]
    message = MessageId(path[-1].twin, south.twin, 1, 0)
    content = np.random.default_rng(8).bytes(LARGE)
    (south.folder / "outbox").mkdir(parents=True)
    (south.folder / "outbox" / str(message)).write_bytes(content)
    for site in path:
        site.host.limit_uplink(30e6)
        command = ["python", "-m", "tests.support.hosts.carrier", site.fingerprint, LARGE]
        site.host.start(command, log=site.log)

    def measure_part(inbox: Path) -> int:
        return sum(part.stat().st_size for part in inbox.glob("parts/*"))

    wait_until(lambda: measure_part(north.folder / "inbox"))
    began = time.monotonic()
    for receiver in path[1:]:
        inbox = receiver.folder / "inbox"
        for share in 0.2, 0.45, 0.7:
            wait_until(lambda: measure_part(inbox) > share * LARGE)  # noqa: B023
            receiver.host.reset_connections(PORT)
            assert measure_part(inbox) < LARGE
        wait_until(lambda: [*inbox.glob(f"{message}*")])  # noqa: B023
    ratios = [round(site.host.bytes_sent / LARGE, 3) for site in path[:-1]]
    print(f"{route}: {ratios} times the bytes, {time.monotonic() - began:.0f} s")
    assert [file.read_bytes() for file in inbox.glob(f"{message}*")] == [content]
    assert max(ratios) <= 1.6
