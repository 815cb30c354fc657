"""Read and write the archive of synthetic scans that is installed with p2pftl.

It holds the quickstart's DICOM files, which take a minute of CPU time to render and scan. A case is
stored under the name of its cache folder, which is a hash of its seed and settings. Any other seed
or scanner is therefore rendered. tests/scanner/synthetic/quickstart_scans.py writes the archive.
"""

import json
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

ARCHIVE = Path(__file__).with_name("quickstart-scans.zip")
INDEX = "index.json"


class ShippedScan(NamedTuple):
    """The cache name, the metadata and the files of one case, without its noise-free anatomy."""

    name: str
    facts: Mapping[str, Any]
    files: Mapping[str, bytes]


def read_shipped_scans(names: Iterable[str]) -> Iterator[ShippedScan]:
    """Yield those of the named cases that the installed archive holds."""
    with zipfile.ZipFile(ARCHIVE) as archive:
        index = json.loads(archive.read(INDEX))
        for name in names:
            if entry := index.get(name):
                files = {file: archive.read(f"{name}/{file}") for file in entry["files"]}
                yield ShippedScan(name, entry["facts"], files)


def write_shipped_scans(scans: Iterable[ShippedScan], file: Path) -> None:
    """Write an archive of scans. It has no timestamps, so equal scans give equal bytes."""
    index = {}
    members: dict[str, bytes] = {}
    for scan in scans:
        index[scan.name] = {"facts": scan.facts, "files": list(scan.files)}
        members |= {f"{scan.name}/{name}": content for name, content in scan.files.items()}
    members[INDEX] = json.dumps(index, sort_keys=True).encode()
    with zipfile.ZipFile(file, "w") as archive:
        for name, content in sorted(members.items()):
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_BZIP2)
