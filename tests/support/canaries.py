"""Plant marked patient data, and search output for leaks of it."""

import base64
import hashlib
from collections.abc import Iterator
from pathlib import Path

from p2pftl.core.utils.rng import make_generator
from tests.support.data import ct_file

PATIENTS, SLICES = 14, 1
ALPHABET = "ABCDEFGHJKLMNPQRSTUVWXYZ"
TEXTS = {  # element: VR; each value holds a canary of its own
    0x00020016: "AE",
    0x00080050: "SH",
    0x00080080: "LO",
    0x00080081: "ST",
    0x00080090: "PN",
    0x00081010: "SH",
    0x00081030: "LO",
    0x0008103E: "LO",
    0x00081040: "LO",
    0x00081050: "PN",
    0x00081070: "PN",
    0x00081090: "LO",
    0x00100010: "PN",
    0x00100020: "LO",
    0x00101001: "PN",
    0x00101040: "LO",
    0x00102160: "SH",
    0x001021B0: "LT",
    0x00104000: "LT",
    0x00181000: "LO",
    0x00181030: "LO",
    0x00200010: "SH",
    0x00204000: "LT",
    0x00321060: "LO",
    0x00400275: "LO",
    0x00090010: "LO",
    0x00091001: "LO",
}


def canary(*names: object) -> str:
    """Twelve letters of its own for each use."""
    return "".join(
        ALPHABET[i] for i in make_generator(11, *map(str, names)).integers(0, len(ALPHABET), 12)
    )


def digits(*names: object) -> str:
    """Twelve digits, for UIDs."""
    return "1" + "".join(str(i) for i in make_generator(12, *map(str, names)).integers(0, 10, 11))


def hospital(folder: Path) -> tuple[Path, Path, list[str]]:
    """Write CT series and a table of labels below `folder`.

    Return (studies, table, every canary).
    """
    studies, used, lines = folder / "studies", [], ["file,label,patient"]
    for patient in range(PATIENTS):
        ward, person = canary("folder", patient), canary("patient", patient)
        for place in range(SLICES):
            name = f"{canary('file', patient, place)}.dcm"
            path = studies / ward / name
            used += [*_slice(path, patient, place), ward, person, name[:12]]
            lines.append(f"{ward}/{name},{'ab'[patient % 2]},{person}")
    table = folder / "labels.csv"
    table.write_text("\n".join(lines) + "\n")
    return studies, table, sorted(set(used))


def _slice(path: Path, patient: int, place: int) -> list[str]:
    uids = {
        tag: digits(tag, patient, place if tag == 0x00080018 else "")
        for tag in (0x00080018, 0x0020000D, 0x0020000E, 0x00200052)
    }
    texts = {tag: canary(tag, patient, place) for tag in TEXTS if tag >> 16 != 2}
    tags = ct_file.elements(32, z=2.0 * place)
    tags |= {tag: (TEXTS[tag], ct_file.text(value)) for tag, value in texts.items()}
    tags |= {tag: ("UI", ct_file.uid(f"1.2.{value}")) for tag, value in uids.items()}
    tags[0x00080070] = ("LO", ct_file.text(f"SIEMENS {ct_file.SECRET}"))
    stored = make_generator(patient, "slice", str(place)).integers(0, 40, (32, 32)).astype("<u2")
    stored[8:24, 8 : 16 + 8 * (patient % 2)] += 1000
    tags[ct_file.PIXELS] = ("OW", stored.tobytes())
    preamble = canary("preamble", patient, place)
    ct_file.write(path, tags)
    path.write_bytes(preamble.encode().ljust(128, b"\0") + path.read_bytes()[128:])
    return [*uids.values(), *texts.values(), preamble, ct_file.SECRET]


def forms(word: str) -> Iterator[tuple[str, bytes]]:
    """How a leak could be written."""
    raw = word.encode()
    for name, text in (("raw", word), ("lower", word.lower()), ("reversed", word[::-1])):
        yield name, text.encode()
    yield "utf-16", word.encode("utf-16-le")
    yield "hex", raw.hex().encode()
    yield "HEX", raw.hex().upper().encode()
    for shift in range(3):
        coded = base64.b64encode(bytes(shift) + raw + bytes(3))
        yield f"base64+{shift}", coded[(4 * shift + 2) // 3 : (4 * (shift + len(raw))) // 3]
    for kind in ("sha256", "md5"):
        yield kind, hashlib.new(kind, raw).hexdigest().encode()
        yield f"{kind} bytes", hashlib.new(kind, raw).digest()


def needles(words: list[str]) -> list[tuple[str, str, bytes]]:
    return [(word, form, found) for word in words for form, found in forms(word)]


def leaks(content: dict[str, bytes], words: list[str]) -> list[str]:
    """Where which word stands in which form; names of files count as content."""
    whole = b"\0".join([*content.values(), *(name.encode() for name in content)])
    found = [(word, form, raw) for word, form, raw in needles(words) if raw in whole]
    return [
        f"{word} as {form} in {name}"
        for word, form, raw in found
        for name, text in content.items()
        if raw in text or raw in name.encode()
    ]


def everything(*folders: Path) -> dict[str, bytes]:
    """Every regular file below `folders`."""
    content = {}
    for folder in folders:
        for path in sorted(folder.rglob("*")):
            try:
                if path.is_file() and not path.is_symlink():
                    content[str(path.relative_to(folder))] = path.read_bytes()
            except OSError:  # gone meanwhile
                continue
    return content
