"""Let a release write its files from made-up data, and pack them into releases/VERSION.tar.xz.

    python -m tests.stored.add_release REVISION

The release is taken from git, and runs in this environment without Ray. It works in a fixed folder,
so that the files hold no path of this machine. Never replace the archive of a release.
"""

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import yaml

from examples.hospital.network import Address, end_process, find_free_port, wait_until
from examples.hospital.scanners import SimulatedCt
from p2pftl.scanner.synthetic.hardware_condition import HardwareCondition
from tests.stored import made_up_data
from tests.support.stored import ARCHIVES, WRITTEN_IN

TABLES = {
    "named": made_up_data.write_named_files,
    "copies": made_up_data.write_augmented_copies,
    "masks": made_up_data.write_masks,
    "boxes": made_up_data.write_boxes,
}
ONE_SITE = {
    "name": "lung",
    "seed": 1,
    "method": "gossip_lda",
    "topology": {"use": "complete", "twins": 1},
}
PRIVATE = ONE_SITE | {
    "rounds": 1,
    "model": {"use": "net:make_small"},
    "privacy": {"epsilon": 3, "public": "public"},
    "data": {"use": "images", "classes": ["healthy", "ill"], "size": 32},
    "pace": {"use": "synchronous", "deadline": 60},
}
RECEIVING = ONE_SITE | {
    "rounds": 1,
    "live": {"new_studies": 5},
    "data": {"use": "dicom", "classes": ["native", "contrast"], "size": 32, "validation": 0.4},
}
# Pages and logs can be written again, or are never read.
_LEFT_OUT = re.compile(r".*\.(html|log)|__pycache__")


@dataclass(frozen=True)
class Release:
    """The command line of one release, whose package lies in the folder `source`."""

    source: Path

    def start(self, folder: Path, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        variables |= {
            "PYTHONPATH": str(self.source),
            "P2PFTL_CACHE": str(self.source / "cache"),
            "XDG_STATE_HOME": str(WRITTEN_IN / "state"),
        }
        return subprocess.Popen(
            [sys.executable, "-P", "-m", "p2pftl", *words],
            cwd=folder,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )

    def call(self, folder: Path, command: str, expected: int = 0, **variables: str) -> str:
        """Run a command to its end, and return what it prints."""
        process = self.start(folder, *command.split(), **variables)
        output = process.communicate()[0].decode()
        if process.returncode != expected:
            sys.exit(f"{output}\np2pftl {command} ended with the code {process.returncode}")
        return output


def write_runs(release: Release, folder: Path) -> None:
    made_up_data.write_project(folder)
    run = "run study.yaml --executor local --no-report --out"
    release.call(folder, f"{run} finished")
    release.call(folder, "predict finished/models/ct-01.safetensors ct --trust --out scores.csv")
    release.call(folder, f"{run} stopped", 130, STOP_THE_RUN="1")
    private = "--set privacy.epsilon=8"
    release.call(folder, f"{run} finished-private {private}")
    release.call(folder, f"{run} stopped-private {private}", 130, STOP_THE_RUN="1")
    skewed = "--set data.split=one_class --set topology.twins=4"
    release.call(folder, f"{run} finished-skewed {skewed}")
    release.call(folder, f"{run} stopped-skewed {skewed}", 130, STOP_THE_RUN="1")
    release.call(folder, "compare study.yaml --methods gossip,local --seeds 1 --jobs 1 --out both")


def write_tables(release: Release, folder: Path) -> None:
    """Import each layout, and then delete the first case as a user would."""
    for name, write in TABLES.items():
        write(folder / name)
        release.call(folder, f"new {name} --data {name}")
    for table in folder.glob("*.csv"):
        header, _, *rest = table.read_text().splitlines(keepends=True)
        table.write_text("".join([header, *rest]))
    coco = json.loads((folder / "boxes.coco.json").read_text())
    gone = coco["images"].pop(0)["id"]
    coco["annotations"] = [box for box in coco["annotations"] if box["image_id"] != gone]
    (folder / "boxes.coco.json").write_text(json.dumps(coco))


def join_federation(release: Release, home: Path, scenario: dict[str, object]) -> None:
    (home / "lung.yaml").write_text(yaml.safe_dump(scenario))
    printed = release.call(home, "federate lung.yaml north.card")
    (fingerprint,) = re.findall(r"^fingerprint (\S+)$", printed, re.MULTILINE)
    release.call(home, f"site check lung.federation --accept {fingerprint}")


def write_private_site(release: Release, home: Path) -> None:
    """Let a site spend epsilon 3 on its table, withdraw the patient ID-7, and back it up."""
    made_up_data.write_cohort(home / "ct", 60)
    for number in range(1000, 1200):
        made_up_data.write_picture(home / f"public/{number}.png", number, 60 * (number % 2))
    url = f"https://127.0.0.1:{find_free_port()}"
    release.call(home, f"site init north --twin ct-01=ct --url {url}")
    (home / "net.py").write_text(made_up_data.NETWORK)
    settings = home / "site/site.yaml"
    approval = hashlib.sha256(made_up_data.NETWORK.encode()).hexdigest()
    settings.write_text(settings.read_text().replace("code: []", f"code: [{approval}]"))
    join_federation(release, home, PRIVATE)
    release.call(home, "site seal --yes")
    release.call(home, "run lung.federation --executor local")
    release.call(home, "site withdraw ID-7")
    release.call(home, "site backup backup")


def write_receiving_site(release: Release, home: Path) -> None:
    """Let a site learn from 24 received studies, withdraw the first patient, and back it up."""
    home.mkdir()
    receiver = Address("P2PFTL", find_free_port())
    url = f"https://127.0.0.1:{find_free_port()}"
    options = f"--scanner ct-01=CT01 --caller CT01 --allow-non-private --url {url}"
    release.call(home, f"site init north {options}")
    settings = yaml.safe_load((home / "site/site.yaml").read_text())
    settings["limits"]["min_patients"] = 1
    settings["pacs"] |= {
        "listen": f"127.0.0.1:{receiver.port}",
        "quiet_seconds": 1,
        "labels": str(home / "labels.csv"),
    }
    (home / "site/site.yaml").write_text(yaml.safe_dump(settings, sort_keys=False))
    # The second class is brighter, so that a model learns from few small studies.
    scanners = [
        SimulatedCt("CT01", size=32, slices=1, condition=HardwareCondition(offset=hu))
        for hu in (0, 300)
    ]
    start = datetime.now(UTC) - timedelta(days=1)
    studies = [
        scanners[k % 2].scan_patient(k, start + timedelta(minutes=10 * k)) for k in range(24)
    ]
    labels = [f"{study.uid},{study.label}\n" for study in studies]
    (home / "labels.csv").write_text("".join(["StudyInstanceUID,label\n", *labels]))
    join_federation(release, home, RECEIVING)

    def list_models() -> list[str]:
        return re.findall(r"^ct-01 +(\w+)", release.call(home, "site models"), re.MULTILINE)

    with release.start(home, "run", "lung.federation", "--executor", "local", "--quiet") as node:
        try:
            scanners[0].send(studies, receiver)
            wait_until(list_models, "a model")
        finally:
            end_process(node)
    release.call(home, f"site pin {list_models()[-1]}")  # so few studies cannot prove it
    release.call(home, f"site withdraw {studies[0].objects[0].PatientID}")
    (home / "models.txt").write_text(release.call(home, "site models"))
    release.call(home, "site backup backup")


def pack(archive: Path) -> None:
    def clean(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if _LEFT_OUT.fullmatch(Path(entry.name).name):
            return None
        return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(archive, "x:xz", preset=9) as file:
        file.add(WRITTEN_IN, ".", filter=clean)


def add_release(revision: str) -> Path:
    """Write the archive of the release at a git revision, and return its path."""
    package = subprocess.check_output(["git", "archive", revision, "p2pftl"])
    with tempfile.TemporaryDirectory() as source, tarfile.open(fileobj=io.BytesIO(package)) as file:
        file.extractall(source, filter="data")
        release = Release(Path(source))
        archive = ARCHIVES / f"{release.call(release.source, '--version').split()[1]}.tar.xz"
        if archive.exists():
            sys.exit(f"{archive} exists; the files of a release are never replaced")
        WRITTEN_IN.mkdir(0o700)
        try:
            write_runs(release, WRITTEN_IN / "project")
            write_tables(release, WRITTEN_IN / "tables")
            write_private_site(release, WRITTEN_IN / "private")
            write_receiving_site(release, WRITTEN_IN / "receiving")
            pack(archive)
        finally:
            shutil.rmtree(WRITTEN_IN)
    return archive


if __name__ == "__main__":
    print(f"wrote {add_release(sys.argv[1])}")
