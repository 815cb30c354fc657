"""The documentation is true: its commands run, its YAML is valid, its links lead somewhere."""

import contextlib
import dataclasses
import importlib
import io
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from p2pftl import policies
from p2pftl.core import codes
from p2pftl.core.events import EVENT_TYPES, Event
from p2pftl.core.plugins import registry
from p2pftl.hospital.membership.site import create_site
from p2pftl.scenario.load import load_scenario
from tests.support.cli.app import app
from tests.support.hospital.nodes import SCENARIO, write_pictures
from tests.support.project.markdown import ROOT, blocks, commands, follow, rows, section, text_of

PAGES = (
    "README.md",
    "CONTRIBUTING.md",
    *sorted(str(page.relative_to(ROOT)) for page in (ROOT / "docs").rglob("*.md")),
)
GENERATED = (
    "docs/reference/methods.md",
    "docs/reference/commands.md",
    "docs/reference/scenario-keys.md",
)
SCRIPTS = {"optuna_search"}  # no policies; tests/project/test_search.py runs it
EXAMPLES = sorted({page.stem for page in (ROOT / "examples").glob("[!_]*.py")} - SCRIPTS)
# pages whose commands need more than this process -> the file with the test that runs them
FIRST_TUTORIAL = "docs/tutorials/first-network.md"
RUN_ELSEWHERE = {
    FIRST_TUTORIAL: "tests/project/test_docs.py",
    "docs/tutorials/own-images.md": "tests/project/test_distribution.py",
    "docs/tutorials/three-hospitals.md": "tests/project/test_docs_live.py",
    "docs/how-to/node.md": "tests/project/test_docs_live.py",
    "docs/how-to/backup.md": "tests/hospital/privacy/test_restore.py",
    "docs/how-to/pacs.md": "tests/project/test_docs_live.py",
    "docs/how-to/experiments.md": "tests/hospital/privacy/nodes/test_life_cycle.py",
    "docs/how-to/publish.md": "tests/hospital/privacy/nodes/test_public_scores.py",
    "docs/how-to/pull.md": "tests/project/test_docs_live.py",
    "docs/how-to/lidc.md": "tests/project/test_lidc.py",
    "docs/how-to/radiographs.md": "tests/project/test_detection_studies.py",
    "docs/how-to/cluster.md": "tests/hosts/test_ray_cluster.py",
}
SMALL = (
    "--executor local --set rounds=2 --set data.split=iid --set data.slices=1 --set"
    " data.patients=60 --set local_baseline=false --set transfer_baseline=false"
    " --set source=null"
)
# start of a command -> options that make it quick
SHORTENED = {
    "p2pftl run first.yaml": "--executor local",
    "p2pftl run first.yaml --set rounds=2000": "--set rounds=2",
    "p2pftl run example.yaml": "--executor local",
    "p2pftl run scenarios/private.yaml": "--executor local --set rounds=1 --set data.patients=16",
    "p2pftl run scenarios/attack.yaml": "--executor local --set rounds=2",
    "p2pftl run night-shift.yaml": f"{SMALL} --set training.steps=2",
    "p2pftl run network.yaml": "--executor local --no-report",
    "p2pftl run --resume": "--executor local --set rounds=3",
    "p2pftl compare scenarios/two-stage.yaml": f"{SMALL} --seeds 1 --set training.steps=2",
    "p2pftl run scenarios/secure-aggregation.yaml": (
        f"{SMALL} --set rounds=1 --set training.steps=1 --set data.patients=24"
    ),
    "p2pftl run scenarios/segmentation.yaml": (
        "--executor local --set rounds=1 --set training.steps=1 --set local_baseline=false --set"
        " data.slices=8 --set data.size=32 --set data.patients=12"
    ),
    "p2pftl run examples/": (
        "--executor local --set rounds=2 --set training.epochs=1 --set training.steps=null"
    ),
}
BASE = "rounds: 5\nseed: 1\ntopology: {use: ring, twins: 8}\ndata: {use: synthetic_ct}\n"


def forget() -> None:
    importlib.invalidate_caches()
    registry.list_all_policies.cache_clear()
    registry.find_policy.cache_clear()


@pytest.fixture(scope="module")
def examples(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """The examples, registered as pip would register them."""
    site = tmp_path_factory.mktemp("site")
    project = tomllib.loads(text_of("examples/pyproject.toml"))["project"]
    about = site / f"p2pftl_examples-{project['version']}.dist-info"
    about.mkdir()
    (about / "METADATA").write_text(
        f"Metadata-Version: 2.1\nName: {project['name']}\nVersion: {project['version']}\n"
    )
    groups = [
        f"[{group}]\n" + "".join(f"{name} = {what}\n" for name, what in points.items())
        for group, points in project["entry-points"].items()
    ]
    (about / "entry_points.txt").write_text("\n".join(groups))
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(site))
        patch.syspath_prepend(str(ROOT / "examples"))
        forget()
        yield
    forget()


@pytest.fixture(scope="module")
def pictures(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("cache")


@pytest.fixture
def docs_folder(tmp_path: Path, pictures: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with the repository's scenarios, topologies and examples, to work in."""
    for name in ("scenarios", "topologies", "examples"):
        (tmp_path / name).symlink_to(ROOT / name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFTL_CACHE", str(pictures))
    return tmp_path


def carry_out(command: str) -> str:
    """Run a command as its page shows it, or shorter, and return its output."""
    more = [options for start, options in SHORTENED.items() if command.startswith(start)]
    program, *words = shlex.split(" ".join([command, *more]))
    assert program == "p2pftl", command
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, f"{command}: exit code {result.exit_code}\n{result.output}"
    return result.output


def save_files(page: str, folder: Path) -> None:
    """Write the files that a page asks its reader to save."""
    for block in blocks(page):
        if block.about.startswith("save="):
            (folder / block.about.removeprefix("save=")).write_text(block.text)


def run_tutorial(docs_folder: Path) -> None:
    """Leave what the tutorial on own images leaves, from a network that needs no download."""
    write_pictures(docs_folder / "pictures", 1, learnable=True, count=20)
    write_pictures(docs_folder / "new", 2, learnable=True, count=1)
    (docs_folder / "lungs.yaml").write_text(yaml.safe_dump(SCENARIO))
    carry_out("p2pftl run lungs.yaml --set data.path=pictures --executor local --out runs/first")


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.startswith("docs/") and page not in RUN_ELSEWHERE],
)
@pytest.mark.slow
def test_documented_commands_and_python_snippets_run(
    page: str, docs_folder: Path, examples: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(docs_folder)  # a snippet may import a file that its page saves
    if Path(page).stem in ("predict", "evaluate", "rescan") and "how-to" in page:
        run_tutorial(docs_folder)
    save_files(page, docs_folder)
    output = "".join(carry_out(command) for command in commands(page))
    for block in blocks(page):
        if block.language == "python" and not block.about:
            said = io.StringIO()
            with contextlib.redirect_stdout(said):
                exec(compile(block.text, page, "exec"), {})
            assert said.getvalue().strip()
            output += said.getvalue()
        elif block.about == "output":
            for line in block.text.splitlines():
                assert line in output, output


@pytest.mark.slow
def test_first_tutorial_runs_step_by_step_and_gives_its_scores(docs_folder: Path) -> None:
    output = "".join(map(carry_out, follow(FIRST_TUTORIAL, docs_folder)))
    for block in blocks(FIRST_TUTORIAL):
        assert block.about != "output" or block.text in output

    def read_auroc(run: str) -> float:
        summary = json.loads((docs_folder / "runs" / run / "summary.json").read_text())
        return float(summary["headline"]["score"][0])

    for run, stated in {"graph": 0.94, "hybrid": 0.97, "block": 0.91}.items():
        assert read_auroc(run) == pytest.approx(stated, abs=0.02), run
    means = {
        method: sum(read_auroc(f"methods/{method}/seed-{seed}") for seed in (1, 2, 3)) / 3
        for method in ("local", "gossip", "hybrid")
    }
    assert means["gossip"] - means["local"] == pytest.approx(0.2, abs=0.05)
    assert means["hybrid"] - means["gossip"] == pytest.approx(0.02, abs=0.015)
    refusal = CliRunner().invoke(app, ["run", "first.yaml", "--set", "aggregator=median"])
    assert refusal.exit_code == 2
    assert "E130" in refusal.output


def list_readme_examples() -> list[str]:
    """Return the README's commands that need only the files that it shows."""
    return [line for line in commands("README.md") if "example" in line]


@pytest.mark.slow
def test_readme_examples_run_unchanged_and_learn(docs_folder: Path) -> None:
    save_files("README.md", docs_folder)
    for command in list_readme_examples():
        carry_out(command)
    summary = json.loads((docs_folder / "runs/example/summary.json").read_text())
    assert summary["cloud"]["merges"] > 0
    assert summary["missed_rounds"].keys() == {"ct-04"}
    auroc, _, _ = summary["headline"]["score"]
    assert auroc > 0.8


@pytest.mark.slow
def test_readme_own_project_runs_unchanged_and_learns(docs_folder: Path) -> None:
    (code,) = (
        one.text for one in blocks("README.md") if one.language == "python" and not one.about
    )
    names: dict[str, Any] = {}
    exec(compile(code, "README.md", "exec"), names)
    assert names["run"].headline.value > 0.95


def test_all_documented_commands_are_covered_by_tests() -> None:
    for page, test in RUN_ELSEWHERE.items():
        assert Path(page).name in text_of(test), page
    for page in PAGES:
        if not page.startswith(("docs/results/", "docs/performance")):  # tests of their own
            assert {block.language for block in blocks(page)}.isdisjoint({"sh", "bash"}), page
    tutorials = {line for page in RUN_ELSEWHERE for line in commands(page)}
    tested = tutorials | set(list_readme_examples())
    assert {line for line in commands("README.md") if line.startswith("p2pftl")} <= tested


@pytest.mark.parametrize("page", PAGES)
def test_documented_yaml_blocks_are_valid_configs(
    page: str, docs_folder: Path, examples: None
) -> None:
    save_files(page, docs_folder)
    for block in blocks(page):
        if block.language != "yaml" or block.about.startswith("append="):  # see `follow`
            continue
        if block.about == "site":
            create_site(
                docs_folder / "site",
                {"name": "north", "via": ["west"]} | yaml.safe_load(block.text),
            )
            continue
        written = yaml.safe_load(block.text)
        if block.about == "federation":
            written["data"]["path"] = "."  # each site says where its data are
            block = block._replace(text=yaml.safe_dump(written))
        whole = {"rounds", "topology", "data"} <= written.keys()
        if block.about == "with=examples":
            for source in (ROOT / "examples").glob("*.py"):
                shutil.copy(source, docs_folder)
        file = docs_folder / "block.yaml"
        file.write_text(block.text if whole else "".join(_without(BASE, written)) + block.text)
        load_scenario(file)


def _without(base: str, written: Mapping[str, Any]) -> list[str]:
    return [line for line in base.splitlines(keepends=True) if line.split(":")[0] not in written]


def test_docs_test_speedup_overrides_match_documented_commands() -> None:
    shown = {command for page in PAGES for command in commands(page)}
    assert all(any(line.startswith(start) for line in shown) for start in SHORTENED)


@pytest.mark.parametrize("page", PAGES)
def test_documented_make_targets_exist(page: str) -> None:
    named = set(re.findall(r"[`$] ?make ([a-z-]+)", text_of(page)))
    assert named <= set(re.findall(r"^([a-z-]+):", text_of("Makefile"), re.MULTILINE))


def test_generated_reference_docs_are_up_to_date(tmp_path: Path) -> None:
    """If this fails, run `python docs/tools/reference_pages.py`."""
    # in a process of its own: here the examples may be registered
    subprocess.run([sys.executable, ROOT / "docs/tools/reference_pages.py", tmp_path], check=True)
    for page in GENERATED:
        assert text_of(page) == (tmp_path / Path(page).name).read_text("utf-8"), page


def test_names_in_code_tour_are_defined_in_linked_files() -> None:
    tour = section("CONTRIBUTING.md", "A tour of the code")
    links = re.findall(r"\[`([\w.]+)`\]\(([^)]+)\)", tour)
    assert links
    for dotted_name, file in links:
        for name in dotted_name.split("."):
            assert re.search(rf"\b(class|def) {name}\b", text_of(file)), dotted_name


def test_doc_pages_referenced_in_source_code_exist() -> None:
    for folder in ("p2pftl", "scenarios", "examples", "benchmarks", "studies"):
        for file in (ROOT / folder).rglob("*.*"):
            if file.suffix in (".py", ".yaml", ".html", ".sh", ".ipynb"):
                for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", file.read_text("utf-8")):
                    assert page in PAGES, file


@pytest.mark.parametrize("page", PAGES)
def test_internal_doc_links_and_anchors_resolve(page: str) -> None:
    folder = (ROOT / page).parent
    for target in set(re.findall(r"\]\(([^)\s]+)\)", text_of(page))):
        if target.startswith("https://"):
            continue
        path, _, anchor = target.partition("#")
        file = folder / path if path else ROOT / page
        assert file.exists(), f"{page}: {target}"
        if anchor:
            titles = re.findall(r"^#+ (.*)$", file.read_text(), re.MULTILINE)
            is_named = f'<a id="{anchor}">' in file.read_text()
            assert is_named or anchor in map(_slug, titles), f"{page}: {target}"


def _slug(title: str) -> str:
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


@pytest.mark.parametrize(
    "page", [*(page for page in PAGES if page not in GENERATED), "CHANGELOG.md"]
)
def test_docs_contain_no_machine_specific_paths_or_hosts(page: str) -> None:
    assert not re.search(
        r"/work/|/tmp/|/home/|/root/|localhost|127\.0\.0\.1(?!:8265)|pypi|artifactory",
        text_of(page),
    )


# ---------------------------------------------------------------------- examples


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_plugin_is_included_in_docs(name: str) -> None:
    source, page = text_of(f"examples/{name}.py"), "docs/how-to/extend.md"
    shown = [block.text for block in blocks(page) if block.about == f"file=examples/{name}.py"]
    assert shown == [source] or (not shown and f"examples/{name}.py)" in text_of(page))


@pytest.mark.slow
@pytest.mark.parametrize("name", EXAMPLES)
def test_example_scenario_runs_successfully(name: str, docs_folder: Path) -> None:
    if name.startswith("monai"):
        pytest.importorskip("monai")
    carry_out(f"p2pftl run examples/{name}.yaml")


def test_round_robin_example_selects_every_neighbour_equally_often(examples: None) -> None:
    policy = registry.find_policy("partners", "in_turn")(k=2)
    chosen = [
        name
        for round in range(5)
        for name in policy.choose("a", ("b", "c", "d", "e", "f"), (), round, 0)
    ]
    assert sorted(chosen) == sorted(2 * "bcdef")
    assert policy.choose("a", (), (), 3, 0) == ()
    assert policy.choose("a", ("b",), (), 3, 0) == ("b",)


@pytest.mark.slow
def test_custom_metric_example_appears_in_summary_report_and_comparison(
    docs_folder: Path, examples: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    # the runs of a comparison are processes of their own
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path[:2]))
    words = "compare examples/own_metric.yaml --bounds --seeds 1 --out pair --quiet"
    result = CliRunner().invoke(app, [*words.split(), "--set", "rounds=2"])
    assert result.exit_code == 0, result.output
    run = docs_folder / "pair" / "gossip" / "seed-1"
    document = json.loads((run / "summary.json").read_text())
    assert 0 <= document["mean"]["SensitivityAt"] <= 1
    title = "ensitivity at 80 % specificity"
    assert "adds the charts" in (run / "report.html").read_text()
    assert CliRunner().invoke(app, ["report", str(run)]).exit_code == 0
    assert f">s{title}</th>" in (run / "report.html").read_text()
    page = (docs_folder / "pair" / "compare.html").read_text()
    assert f"<h3>S{title}</h3>" in page
    assert f"Test s{title} by round" in (docs_folder / "pair" / "charts.json").read_text()


def test_extension_guide_lists_every_plugin_interface() -> None:
    found = {
        row[0].strip("`"): row[1:] for row in rows(section("docs/how-to/extend.md", "Interfaces"))
    }
    assert found.keys() == {f"p2pftl.{seam}" for seam in registry.INTERFACES}
    for name, methods in found.values():
        protocol = getattr(policies, name.strip("`"))
        for method in re.findall(r"`(\w+)`", methods):
            assert callable(getattr(protocol, method))


# ---------------------------------------------------------------------- tables


@cache
def raised_codes() -> set[str]:
    """Return the codes whose constants the source uses."""
    source = "".join(file.read_text() for file in (ROOT / "p2pftl").rglob("*.py"))
    return {getattr(codes, name) for name in re.findall(r"\bcodes\.([A-Z_]+)\b(?!\.)", source)}


def list_built_in_policies(group: str) -> set[str]:
    project = tomllib.loads(text_of("pyproject.toml"))["project"]
    return set(project["entry-points"][f"p2pftl.{group}"])


def test_network_guide_has_an_example_of_every_incident_kind() -> None:
    shown = {
        incident["kind"]
        for block in blocks("docs/how-to/networks.md")
        if block.language == "yaml"
        for incident in yaml.safe_load(block.text).get("incidents", ())
    }
    assert shown == list_built_in_policies("incident")


def test_network_guide_lists_and_draws_every_topology() -> None:
    _, *table = rows(section("docs/how-to/networks.md", "Topologies"))
    drawn = re.findall(r">(\w+)[^<]*</text>", text_of("docs/images/topologies.svg"))
    assert {row[0].strip("`") for row in table} == list_built_in_policies("topology") <= {*drawn}


def test_error_reference_lists_exactly_the_codes_used_in_source() -> None:
    shown = [row[0] for row in rows(text_of("docs/reference/errors.md"))]
    assert sorted(shown) == sorted(raised_codes())


@pytest.mark.parametrize("page", PAGES)
def test_error_codes_mentioned_in_docs_exist(page: str) -> None:
    assert set(re.findall(r"\bE\d{3}\b", text_of(page))) <= raised_codes()


def test_run_folder_docs_list_every_event_type_and_field() -> None:
    found = {
        row[0].strip("`"): set(re.findall(r"`(\w+)`", row[1].replace("`p2pftl plan`", "")))
        for row in rows(section("docs/reference/run-folder.md", "events.msgpack"))
    }
    common = {item.name for item in dataclasses.fields(Event)}
    assert found == {
        name: {item.name for item in dataclasses.fields(kind)} - common
        for name, kind in EVENT_TYPES.items()
    }


@pytest.mark.slow
def test_run_folder_docs_list_every_summary_key_and_output_file(
    docs_folder: Path, examples: None
) -> None:
    settings = [
        "rounds=1",
        "local_baseline=true",
        "training.epochs=1",
        "cloud={use: fedavg}",
    ]
    words = [
        "run",
        "examples/own_source.yaml",
        "--executor",
        "local",
        "--out",
        "run",
        "-q",
        *(word for text in settings for word in ("--set", text)),
    ]
    assert CliRunner().invoke(app, words).exit_code == 0
    document = json.loads((docs_folder / "run" / "summary.json").read_text())
    top = {
        row[0].strip("`") for row in rows(section("docs/reference/run-folder.md", "summary.json"))
    }
    flat = {key for key in document if key != "messages"} | {
        f"messages.{key}" for key in document["messages"]
    }
    # these only with their section of the scenario, where they are tested
    assert top == flat | {
        "source",
        "measurements",
        "attackers",
        "privacy",
        "public_model",
        "secure_aggregation",
    } | {
        "peer_weights",
        "records",
        "sites",
        "messages.queued",
    }
    for title, part in (
        ("twins.NAME", document["twins"]["ct-01"]),
        ("cloud", document["cloud"]),
        ("headline", document["headline"]),
        ("local_baseline", document["local_baseline"]),
    ):
        assert {
            row[0].strip("`") for row in rows(section("docs/reference/run-folder.md", title))
        } == part.keys(), title
    written = {
        f"{path.name}/" if path.is_dir() else path.name for path in (docs_folder / "run").iterdir()
    }
    listed = {
        row[0].strip("`") for row in rows(section("docs/reference/run-folder.md", "The run folder"))
    }
    assert {name.partition("/")[0] + ("/" if "/" in name else "") for name in listed} == written | {
        "detections/",
        "source/",
        "no_transfer/",
        "privacy/",
        "local-checks/",
        "audit.json",
        "cases.html",
        "sinks/",
    }


# ---------------------------------------------------------------------- pictures and figures


def test_doc_images_are_small_and_self_contained() -> None:
    drawing = text_of("docs/images/terminal.svg")
    assert "synthetic" in drawing
    assert "@font-face" not in drawing
    assert not re.search(r"(href|src|url\()=?[\"']?https?:", drawing)
    assert 20_000 < os.path.getsize(ROOT / "docs/images/report.png") < 300_000


def has_quick_case(file: str, name: str) -> bool:
    """Return whether `make test` runs any case of a test, given its file relative to the root."""
    module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
    marks = [*get_marks(module, "pytestmark"), *get_marks(getattr(module, name), "pytestmark")]
    axes = [mark.args[1] for mark in marks if mark.name == "parametrize"]
    return is_quick(marks) and all(
        any(is_quick(get_marks(case, "marks")) for case in cases) for cases in axes
    )


def get_marks(owner: object, attribute: str) -> list[Any]:
    marks = getattr(owner, attribute, [])
    return [*marks] if isinstance(marks, list | tuple) else [marks]


def is_quick(marks: list[Any]) -> bool:
    return not any(mark.name in ("slow", "sweep", "live") for mark in marks)


def test_each_documented_security_guarantee_links_to_existing_tests_and_a_quick_one() -> None:
    page = ROOT / "docs/security.md"
    promises = page.read_text().partition("## Promises")[2]
    rows = [row for row in promises.splitlines() if re.match(r"\| (?!promise|\*\*)", row)]
    assert len(rows) > 20
    for row in rows:
        links = re.findall(r'\(\.\./(tests/\S+) "(test_\w+)"\)', row)
        assert links, row
        assert len(links) == row.count("../tests/"), row
        for file, name in links:
            assert f"def {name}(" in (ROOT / file).read_text(), name
        assert any(has_quick_case(file, name) for file, name in links), row
