"""A stored format changes only together with its number, and a newer one is refused by name.

formats/ describes the keys, fields and columns of each number. After appending a step in
p2pftl/core/formats, run this file once to write the new description. A description may be deleted
and written again only while no release has its number.
"""

import dataclasses
import json
import lzma
import re
import sqlite3
import sys
from annotationlib import Format, get_annotations
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest
import yaml
from safetensors.numpy import load_file, save_file
from torch.nn import CrossEntropyLoss

import p2pftl
from p2pftl.core.events import EVENT_TYPES, PredictionsRecorded, RunPlanned
from p2pftl.core.formats import imports, runs, scenarios, sites
from p2pftl.core.formats.stored_format import FormatError, StoredFormat
from p2pftl.core.utils.state_codec import STATE_PREFIX, pack_state
from p2pftl.hospital.ledger.ledger_file import record_decisions
from p2pftl.hospital.membership.site import SiteConfig, SiteLimits, SiteTwin, open_site
from p2pftl.hospital.monitor.ingest_store import IngestStore
from p2pftl.hospital.node.journal import EventJournal
from p2pftl.hospital.pacs.settings import PacsSettings
from p2pftl.learning.networks.model_file import CARD_KEY, read_card
from p2pftl.reporting.results.chance import ChanceTestResult
from p2pftl.scanner.state.device_state import DeviceEvent
from p2pftl.scanner.state.log import DeviceLogEntry
from p2pftl.scanner.state.schema import STATE_SCHEMA
from p2pftl.scanner.state.text_view import STORE_FILE
from p2pftl.simulation.checkpoint_store import (
    CONTENTS_FILE,
    CheckpointHistory,
    RunProgress,
    write_state_file,
)
from p2pftl.simulation.participant_state import SchedulerState
from tests.stored import made_up_data
from tests.support.stored import ARCHIVES, RELEASES, call, read_tree, unpack_release

DESCRIPTIONS = Path(__file__).with_name("formats")
FORMATS = {
    key.lower(): value
    for module in (imports, runs, scenarios, sites)
    for key, value in vars(module).items()
    if isinstance(value, StoredFormat)
}
WRITTEN_BY_HAND = ("scenario", "site_settings")  # a new optional key leaves every file valid
# Below these keys are names of files, columns or libraries, and not keys of the format.
_OPEN_MAPPINGS = ("versions", "sources", "options", "inputs")
NEWER = 99


def list_keys(value: object, path: str = "") -> Iterator[str]:
    if isinstance(value, Mapping) and path.rpartition(".")[2] not in _OPEN_MAPPINGS:
        for key, part in value.items():
            yield (name := f"{path}.{re.sub(r'ct-\d+', 'TWIN', str(key))}".lstrip("."))
            yield from list_keys(part, name)
    elif isinstance(value, list | tuple):
        for part in value:
            yield from list_keys(part, path)


def list_fields(*kinds: type, with_types: bool = False) -> Iterator[str]:
    for kind in kinds:
        types = ChainMap(*(get_annotations(base, format=Format.STRING) for base in kind.__mro__))
        for item in dataclasses.fields(kind):
            yield f"{kind.__name__}.{item.name}" + (f": {types[item.name]}" if with_types else "")


def list_columns(file: Path) -> list[str]:
    sql = """SELECT t.name || '.' || c.name || ': ' || c.type
        FROM sqlite_master AS t, pragma_table_info(t.name) AS c WHERE t.type = 'table'"""
    with closing(sqlite3.connect(file)) as database:
        return [text for (text,) in database.execute(sql)]


def list_state_fields(folder: Path) -> Iterator[str]:
    """Yield the fields of each dataclass whose name a state file holds, except for events."""
    content = b"".join(file.read_bytes() for file in folder.rglob("*.state"))
    modules = [module for name, module in sys.modules.items() if name.startswith("p2pftl.")]
    kinds = {one for module in modules for one in vars(module).values() if isinstance(one, type)}
    for kind in kinds - {*EVENT_TYPES.values()}:
        if dataclasses.is_dataclass(kind) and b"\x92" + msgpack.packb(kind.__name__) in content:
            yield from list_fields(kind)
    yield STATE_PREFIX.format


@pytest.fixture(scope="module")
def written(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with one file of each kind, as this release writes it."""
    folder = tmp_path_factory.mktemp("written")
    made_up_data.write_project(folder)
    made_up_data.write_named_files(folder / "named")
    call(folder, "run study.yaml --executor local --no-report --out run")
    call(folder, "new named --data named")
    # With a Python object, the runs need no process of their own.
    options: Any = {"methods": ["gossip", "local"], "seeds": 1, "rounds": 2, "quiet": True}
    p2pftl.compare(
        folder / "study.yaml", training={"loss": CrossEntropyLoss()}, out=folder / "both", **options
    )
    call(folder, "site init north --twin ct-01=ct --url https://127.0.0.1:28443")
    site = open_site(folder / "site")
    record_decisions(site, "card", {"a": "revoked"})
    site.open_store().close()
    return folder


def describe_json(name: str, command: str = "") -> Callable[[Path], Iterator[str]]:
    def describe(folder: Path) -> Iterator[str]:
        if command:
            call(folder, command)
        content = json.loads((folder / name).read_text())
        assert type(content["format"]) is int
        return list_keys(content)

    return describe


def describe_monitor_store(folder: Path) -> list[str]:
    with closing(IngestStore(folder / "monitor")) as store:
        store.commit()
    return list_columns(folder / "monitor" / STORE_FILE)


COMPARE = "compare study.yaml --methods gossip,local --seeds 1 --jobs 1 --out both"
DESCRIBERS: dict[str, Callable[[Path], Any]] = {
    "event_log": lambda _: list_fields(*EVENT_TYPES.values(), with_types=True),
    "summary": describe_json("run/summary.json"),
    "identity": describe_json("run/identity.json"),
    "origins": describe_json("run/code/origins.json"),
    "profiles": describe_json("run/profiles.json"),
    "audit": describe_json("run/audit.json", "audit run --trust"),
    "public_check": lambda _: list_fields(ChanceTestResult),
    "checkpoint": lambda folder: list_state_fields(folder / "run/state"),
    "model_card": lambda folder: list_keys(read_card(folder / "run/models/ct-01.safetensors")),
    "comparison": describe_json("both/compare.json"),
    "charts": describe_json("both/charts.json"),
    "evaluation": describe_json(
        "evaluation.json", "evaluate run/models/ct-01.safetensors ct --trust"
    ),
    "scenario": lambda folder: list_keys(
        yaml.safe_load((folder / "run/scenario.yaml").read_text())
    ),
    "import_record": describe_json("named.csv.import.json"),
    "site_settings": lambda _: list_fields(SiteConfig, SiteTwin, SiteLimits, PacsSettings),
    "pacs_index": lambda folder: list_columns(folder / "site/pacs/index.sqlite"),
    "ledger": lambda folder: list_columns(folder / "site/privacy/ledger.sqlite"),
    "monitor_store": describe_monitor_store,
    "device_log": lambda _: [*STATE_SCHEMA, *list_fields(DeviceLogEntry, DeviceEvent)],
}


@pytest.mark.parametrize("name", FORMATS)
def test_format_matches_the_description_of_its_number(name: str, written: Path) -> None:
    present = sorted({*DESCRIBERS[name](written)})
    assert present
    file = DESCRIPTIONS / f"{name}-{FORMATS[name].number}.txt"
    if not file.exists():
        file.write_text("\n".join(present) + "\n")
        pytest.fail(f"wrote {file.name}; commit it, and update docs/reference/formats.md")
    described = file.read_text().splitlines()
    if name in WRITTEN_BY_HAND:
        present = [key for key in present if key in described]
    assert present == described


def test_reference_page_gives_the_number_of_each_format() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/formats.md").read_text()
    rows = re.findall(r"^\| ([^|]+) \|[^|]+\| (\d+) \| (\d+) \|$", page, re.MULTILINE)
    assert {*rows} == {(one.name, str(one.number), str(one.oldest)) for one in FORMATS.values()}


def test_files_of_all_releases_are_small_and_name_no_checkout(tmp_path: Path) -> None:
    assert sum(file.stat().st_size for file in ARCHIVES.iterdir()) < 3_000_000
    for file in ARCHIVES.iterdir():
        assert not re.search(
            rb"/(home|root|work|Users)/|site-packages", lzma.decompress(file.read_bytes())
        )


# ---------------------------------------------------------------------- newer formats


def renumber_json(file: Path) -> None:
    file.write_text(json.dumps({"format": NEWER, "unknown": 1}))


def renumber_yaml(file: Path) -> None:
    key = "format" if file.name == "site.yaml" else "version"
    file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | {key: NEWER, "unknown": 1}))


def renumber_events(file: Path) -> None:
    file.write_bytes(msgpack.packb([0.0, "Unknown", {"format": NEWER}]))


def renumber_database(file: Path) -> None:
    with closing(sqlite3.connect(file)) as database:
        database.executescript(f"DROP TABLE IF EXISTS history; PRAGMA user_version = {NEWER}")


def renumber_model(file: Path) -> None:
    save_file(load_file(file), file, {CARD_KEY: json.dumps({"format": NEWER})})


RENUMBER = {
    ".json": renumber_json,
    ".yaml": renumber_yaml,
    ".msgpack": renumber_events,
    ".sqlite": renumber_database,
    ".safetensors": renumber_model,
}
RESUME = "run --resume stopped --executor local --trust"


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("file", "command"),
    [
        ("project/stopped/events.msgpack", RESUME),
        ("project/stopped/summary.json", RESUME),
        ("project/stopped/scenario.yaml", RESUME),
        ("project/stopped/identity.json", RESUME),
        ("project/stopped/profiles.json", RESUME),
        ("project/finished/events.msgpack", "report finished"),
        ("project/finished/summary.json", "report finished"),
        ("project/finished/profiles.json", "report finished"),
        ("project/finished/audit.json", "report finished"),
        (
            "project/finished/models/ct-01.safetensors",
            "predict finished/models/ct-01.safetensors ct",
        ),
        ("project/both/compare.json", COMPARE),
        ("project/both/charts.json", "figures both"),
        ("project/both/local/seed-1/events.msgpack", COMPARE),
        ("project/both/local/seed-1/summary.json", COMPARE),
        ("project/both/local/seed-1/scenario.yaml", COMPARE),
        ("tables/named.csv.import.json", "import named.yaml --replace"),
        ("tables/named.csv.import.json", "new named --data named --force"),
        ("private/site/site.yaml", "site status"),
        ("private/site/site.yaml", "import site/site.yaml"),
        ("private/site/privacy/ledger.sqlite", "site status"),
        ("receiving/site/pacs/index.sqlite", "site models"),
    ],
)
def test_file_of_a_newer_release_is_refused_by_name_and_nothing_changes(
    file: str, command: str, tmp_path: Path
) -> None:
    folder = unpack_release(RELEASES[-1], tmp_path, file.partition("/")[0])
    RENUMBER[Path(file).suffix](tmp_path / file)
    before = read_tree(folder)
    printed = call(folder, command, 2)
    assert re.search(rf"E(505|133) \S*{Path(file).name}.* newer", printed)
    assert read_tree(folder) == before


def test_checkpoint_of_0_6_0_is_refused_by_its_format_and_nothing_changes(tmp_path: Path) -> None:
    folder = unpack_release("0.6.0", tmp_path, "project")
    before = read_tree(folder)
    assert re.search(r"E505 \S*checkpoint-\d+: .* format 12", call(folder, RESUME, 2))
    assert read_tree(folder) == before


def test_live_node_leaves_a_newer_event_log_unchanged(tmp_path: Path) -> None:
    renumber_events(tmp_path / "events.msgpack")
    before = read_tree(tmp_path)
    planned = RunPlanned(t=0.0, name="a", seed=1, rounds=1, classes=(), synthetic=True)
    with pytest.raises(FormatError, match="newer"):
        EventJournal(tmp_path, planned, ())
    assert read_tree(tmp_path) == before


def test_event_that_a_checkpoint_of_0_7_0_holds_back_is_converted(tmp_path: Path) -> None:
    fields = {
        "t": 1.0,
        "twin": "a",
        "round": 0,
        "classes": b"\1",
        "logits": b"",
        "probabilities": b"",
    }
    old_event = dataclasses.make_dataclass("PredictionsRecorded", fields)(**fields)
    scheduler = SchedulerState(
        participants={},
        held=[(0, old_event)],
        released_until=0.0,
        degraded=[],
        finished_at=0.0,
        latest_event_at=0.0,
        interval_end=0.0,
        rounds=None,
    )
    history = CheckpointHistory(tmp_path)
    write_state_file(
        history.create_folder() / CONTENTS_FILE, pack_state(({}, scheduler, RunProgress()))
    )
    checkpoint = history.load_newest()
    assert checkpoint is not None
    assert checkpoint.scheduler.held == [
        (0, PredictionsRecorded(t=1.0, twin="a", round=0, classes=b"\1"))
    ]
