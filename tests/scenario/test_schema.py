"""Test the JSON schema, the starter scenario and plugin policies."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from p2pftl.core.errors import ScenarioError, UsageError
from p2pftl.core.plugins import registry
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing import validation
from p2pftl.scenario.parsing.yaml_text import parse_yaml
from p2pftl.scenario.schema import build_json_schema
from p2pftl.scenario.serialize import dump_scenario
from tests.support.scenario.rich_scenario import RICH
from tests.support.scenario.scenario_text import Write, text

SHIPPED = sorted((Path(__file__).parents[2] / "scenarios").glob("*.yaml"))


@pytest.fixture(scope="module")
def editor() -> jsonschema.protocols.Validator:
    described = json.loads(json.dumps(build_json_schema()))
    jsonschema.Draft202012Validator.check_schema(described)
    return jsonschema.Draft202012Validator(described)


@pytest.mark.quick_cases(10)
@pytest.mark.parametrize("path", SHIPPED, ids=lambda path: path.name)
def test_json_schema_accepts_every_bundled_scenario(
    editor: jsonschema.protocols.Validator, path: Path
) -> None:
    editor.validate(parse_yaml(path.read_text(), path.name).value)


@pytest.mark.parametrize("path", SHIPPED, ids=lambda path: path.name)
def test_every_bundled_scenario_loads(
    path: Path, provide_data: Callable[[Path], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(path.parents[1])
    provide_data(path)
    assert load_scenario(path).name


def test_json_schema_accepts_complex_scenario_and_its_serialised_form(
    editor: jsonschema.protocols.Validator, write: Write
) -> None:
    scenario = load_scenario(write(**RICH))
    editor.validate(parse_yaml(text(**RICH), "f").value)
    editor.validate(parse_yaml(dump_scenario(scenario), "f").value)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("rouds", "3"),
        ("rounds", "0"),
        ("rounds", "ten"),
        ("name", "a/b"),
        ("topology", "{use: rng}"),
        ("topology", "{use: ring, twin: 3}"),
        ("aggregator", "mean"),
        ("training", "{lr: -1}"),
        ("twins", "{ct-01: {vendor: X}}"),
        ("incidents", "[{kind: crash}]"),
        ("cloud", "{every: 1}"),
        ("pace", "{deadline: 0}"),
        ("links", "{loss: 2}"),
        ("version", "2"),
        ("data", "{use: synthetic_ct, test: 1}"),
    ],
)
def test_json_schema_rejects_invalid_scenarios(
    editor: jsonschema.protocols.Validator, key: str, value: str
) -> None:
    assert not editor.is_valid(parse_yaml(text(**{key: value}), "f").value)


def test_json_schema_accepts_keys_of_the_default_policy_without_use(
    editor: jsonschema.protocols.Validator,
) -> None:
    editor.validate(parse_yaml(text(pace="{deadline: 2}", task="{key_slices: 0.5}"), "f").value)


def test_json_schema_lists_every_registered_policy() -> None:
    described = build_json_schema()
    found = json.dumps(described)
    for seam in registry.INTERFACES:
        for name in registry.list_policies(seam):
            assert f'"const": "{name}"' in found, (seam, name)
    assert described["properties"]["rounds"]["description"].startswith("number of rounds")
    assert described["properties"]["aggregator"]["default"] == "weighted_mean"
    assert all("description" in entry for entry in described["properties"].values())


def test_starter_scenario_loads_and_matches_json_schema(
    tmp_path: Path, editor: jsonschema.protocols.Validator
) -> None:
    path = write_starter_scenario(str(tmp_path / "mine")).path
    scenario = load_scenario(path)
    assert (path.name, scenario.name) == ("mine.yaml", "mine")
    editor.validate(parse_yaml(path.read_text(), "mine").value)
    assert "\t" not in path.read_text()


def test_starter_scenario_stays_valid_with_examples_uncommented(tmp_path: Path) -> None:
    path = write_starter_scenario(str(tmp_path / "mine.yaml")).path
    lines = path.read_text().splitlines()
    path.write_text("\n".join([*lines[:3], *(line.removeprefix("# ") for line in lines[3:])]))
    scenario = load_scenario(path)
    assert scenario.arrivals is not None
    assert scenario.partners.k == 1


def test_write_starter_overwrites_existing_file_only_with_force(tmp_path: Path) -> None:
    target = tmp_path / "mine.yaml"
    target.write_text("precious")
    with pytest.raises(UsageError, match=r"E601 .*exists already"):
        write_starter_scenario(str(target))
    assert target.read_text() == "precious"
    assert load_scenario(write_starter_scenario(str(target), force=True).path).name == "mine"


def test_every_json_schema_key_has_description() -> None:
    def find_keys(schema: Any) -> Iterator[tuple[str, Any]]:
        if isinstance(schema, dict):
            properties = schema.get("properties")
            yield from (properties if isinstance(properties, dict) else {}).items()
            schema = list(schema.values())
        for part in schema if isinstance(schema, list) else ():
            yield from find_keys(part)

    keys = list(find_keys(build_json_schema()))
    assert len(keys) > 500
    assert [name for name, key in keys if not key.get("description")] == []


@pytest.mark.parametrize("name", ["", "..", "a b", "x" * 70, ".hidden", "nowhere/mine"])
def test_write_starter_rejects_invalid_name_or_missing_folder(tmp_path: Path, name: str) -> None:
    with pytest.raises(UsageError, match="E6"):
        write_starter_scenario(f"{tmp_path}/{name}")


@pytest.fixture
def outside(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An installed package of somebody else, with a codec of its own and one that cannot be
    imported.
    """
    (tmp_path / "guests.py").write_text(GUESTS)
    info = tmp_path / "guests-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: guests\nVersion: 1\n")
    (info / "entry_points.txt").write_text(
        "[p2pftl.codec]\nrounded = guests:Rounded\ntable = guests:Table\nbroken = nowhere:Codec\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    caches = (registry.list_all_policies, registry.find_policy, validation.build_validator)
    for cached in caches:
        cached.cache_clear()
    yield
    for cached in caches:
        cached.cache_clear()


GUESTS = '''
from dataclasses import dataclass
from collections.abc import Callable
from pathlib import Path
from typing import Any
from typing import Annotated
from annotated_types import Interval
from p2pftl.policies.codecs import Dense

@dataclass(frozen=True)
class Table:
    """A table."""
    rows: int = 1

@dataclass(frozen=True)
class Rounded(Dense):
    """Rounds. digits: how many digits stay; table: where it is."""
    digits: Annotated[int, Interval(ge=1, le=9)]
    json: str = "x"
    table: Table = Table()
    book: Path | None = None

    def __post_init__(self):
        if self.digits == 7:
            raise ValueError("secret")
'''


@pytest.mark.usefixtures("outside")
def test_entry_point_plugin_policy_loads_and_round_trips(write: Write, tmp_path: Path) -> None:
    scenario = load_scenario(
        write(codec="{use: rounded, digits: 3, table: {rows: 2}, book: b.csv}")
    )
    assert (
        repr(scenario.codec)
        == f"Rounded(digits=3, json='x', table=Table(rows=2), book={tmp_path / 'b.csv'!r})"
    )
    assert "digits: 3" in dump_scenario(scenario)
    again = tmp_path / "again.yaml"
    again.write_text(dump_scenario(scenario))
    assert load_scenario(again) == scenario


@pytest.mark.quick_cases(3)
@pytest.mark.usefixtures("outside")
@pytest.mark.parametrize(
    ("codec", "code", "says"),
    [
        ("rounded", "E110", "codec.digits is missing"),
        ("{use: rounded, digits: 0}", "E118", "must be >= 1"),
        ("{use: rounded, digit: 3}", "E109", "did you mean digits?"),
        ("{use: rounded, digits: 3, table: {row: 1}}", "E109", "did you mean rows?"),
        ("{use: rounded, digits: 7}", "E118", "Rounded does not accept these values (ValueError)"),
        ("table", "E126", "from p2pftl.policies import Codec"),
        ("broken", "E126", "cannot be imported (ModuleNotFoundError)"),
    ],
)
def test_entry_point_plugin_policy_is_validated_like_builtin_policies(
    write: Write, codec: str, code: str, says: str
) -> None:
    with pytest.raises(ScenarioError) as caught:
        load_scenario(write(codec=codec))
    assert (caught.value.code, "s.yaml:6:" in caught.value.where) == (code, True)
    assert says in str(caught.value)
    assert "secret" not in str(caught.value)
