"""Test the documentation site, and the wheel and sdist installed outside the checkout."""

import csv
import os
import re
import shlex
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from importlib import metadata
from pathlib import Path

import numpy as np
import pytest
import yaml
from packaging.requirements import Requirement
from PIL import Image

import p2pftl
from p2pftl.scenario.schema import build_json_schema
from tests.support.hub import require_hub_model
from tests.support.scenario.alternatives import FROM_SCRATCH, take_alternative

ROOT = Path(__file__).parents[2]


def run_program(
    *words: object, folder: Path, succeeds: bool = True
) -> subprocess.CompletedProcess[str]:
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    result = subprocess.run(
        list(map(str, words)), cwd=folder, env=environment, capture_output=True, text=True
    )
    assert (result.returncode == 0) == succeeds, result.stdout + result.stderr
    return result


def test_citation_file_version_matches_package_version() -> None:
    assert yaml.safe_load((ROOT / "CITATION.cff").read_text())["version"] == p2pftl.__version__


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The sdist, and the wheel built from it, as by `make dist`."""
    folder = tmp_path_factory.mktemp("dist")
    run_program(sys.executable, "-m", "build", "--outdir", folder, folder=ROOT)
    return folder


def link_dependencies(folder: Path, requirement: str) -> None:
    """Link what pip would install for `requirement` into `folder`: no tools of developers."""
    folder.mkdir()
    waiting, seen = [Requirement(requirement)], set()
    while waiting:
        wanted = waiting.pop()
        installed = metadata.distribution(wanted.name)
        for needed in map(Requirement, installed.requires or ()):
            extras = [{"extra": extra} for extra in ("", *wanted.extras)]
            if needed not in seen and (
                not needed.marker or any(map(needed.marker.evaluate, extras))
            ):
                seen.add(needed)
                waiting.append(needed)
        if wanted.name != "p2pftl":
            for name in {file.parts[0] for file in installed.files} - {"..", "__pycache__"}:
                with suppress(FileExistsError):  # a namespace that several packages share
                    (folder / name).symlink_to(installed.locate_file(name))


def install_package(package: Path, folder: Path, extras: str) -> Path:
    """Install into an empty venv, and return its `p2pftl`.

    To spare 6 GB the dependencies are not installed again: the venv sees ours through a .pth file.
    """
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    link_dependencies(folder / "dependencies", f"p2pftl{extras}")
    (packages / "dependencies.pth").write_text(str(folder / "dependencies"))
    python = folder / "bin/python"
    pip = (sys.executable, "-m", "pip", "--python", python)
    run_program(*pip, "install", "--no-deps", package, folder=folder)
    run_program(*pip, "check", folder=folder)
    run_program(python, "-c", "import pytest", folder=folder, succeeds=False)
    found = run_program(python, "-c", "import p2pftl; print(p2pftl.__file__)", folder=folder)
    assert Path(found.stdout.strip()).is_relative_to(packages)
    return folder / "bin/p2pftl"


def write_pictures(folder: Path, count: int, spot: bool) -> None:
    folder.mkdir(parents=True)
    generator = np.random.default_rng([count, spot])
    for number in range(count):
        pixels = generator.integers(0, 100, (40, 48), np.uint8)
        pixels[10:30, 10:30] += np.uint8(150 * spot)
        Image.fromarray(pixels).save(folder / f"{number}.png")


@pytest.mark.slow
def test_wheel_contains_all_package_files(dist: Path) -> None:
    files = (ROOT / "p2pftl").rglob("*.*")
    expected = {str(file.relative_to(ROOT)) for file in files if "__pycache__" not in file.parts}
    for folder in ("scenarios", "topologies"):
        expected |= {f"p2pftl/share/{folder}/{file.name}" for file in (ROOT / folder).glob("*.*")}
    with zipfile.ZipFile(next(dist.glob("*.whl"))) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == expected


@pytest.mark.slow
def test_bundled_scenarios_work_by_name_from_installed_wheel(dist: Path, tmp_path: Path) -> None:
    program = install_package(next(dist.glob("*.whl")), tmp_path / "env", "[privacy]")
    for name in ("night-shift", "attack", "private"):  # each refers to another file
        run_program(program, "validate", name, folder=tmp_path)
    run_program(program, "run", "quickstart", "--executor=local", "--out=run", folder=tmp_path)
    assert (tmp_path / "run/report.html").is_file()


@pytest.mark.parametrize(("pattern", "extras"), [("*.whl", "[data]"), ("*.tar.gz", "")])
@pytest.mark.slow
def test_tutorial_runs_from_installed_wheel_and_sdist(
    dist: Path, tmp_path: Path, pattern: str, extras: str
) -> None:
    if extras:
        require_hub_model("timm/resnet18.a1_in1k")
    program = install_package(next(dist.glob(pattern)), tmp_path / "env", extras)
    size = "model.size=32" if extras else "data.size=32"
    for name in ("plain", "spot"):
        write_pictures(tmp_path / "pictures" / name, 60, name == "spot")
        write_pictures(tmp_path / "new" / name, 2, name == "spot")
    page = (ROOT / "docs/tutorials/own-images.md").read_text()
    for line in re.findall(r"^\$ p2pftl (.*)$", page, re.MULTILINE):
        shorter = f" --executor local --set {size}" if line.startswith(("run", "compare")) else ""
        result = run_program(program, *shlex.split(line + shorter), folder=tmp_path)
        if line.startswith("new"):
            assert ("pip install" in result.stdout) != bool(extras)
            if not extras:
                take_alternative(tmp_path / "lungs.yaml", FROM_SCRATCH)
    predictions = list(csv.DictReader((tmp_path / "predictions.csv").read_text().splitlines()))
    assert [row["prediction"] for row in predictions] == ["plain", "plain", "spot", "spot"]
    assert (tmp_path / "runs/unequal/report.html").is_file()
    assert "fedavg" in (tmp_path / "runs/methods/summary.md").read_text()


def list_keys(schema: object) -> Iterator[str]:
    if isinstance(schema, dict):
        yield from schema.get("properties", ())
    if isinstance(schema, dict | list):
        for part in schema.values() if isinstance(schema, dict) else schema:
            yield from list_keys(part)


@pytest.fixture
def source(dist: Path, tmp_path: Path) -> Path:
    """The unpacked sdist, to build the site in."""
    pytest.importorskip("mkdocs", reason="needs the extra `docs`")
    with tarfile.open(next(dist.glob("*.tar.gz"))) as archive:
        archive.extractall(tmp_path)
    return tmp_path / f"p2pftl-{p2pftl.__version__}"


@pytest.mark.slow
def test_docs_site_builds_completely_without_external_resources(source: Path) -> None:
    (source / "docs/unlisted.md").write_text("# Not in the navigation\n[a folder](../topologies)")
    run_program(sys.executable, "-m", "mkdocs", "build", folder=source)
    site = source / "site"
    for page in site.rglob("*.html"):
        text = page.read_text()
        assert not re.search(r'<(?!a )\w+ [^>]*(src|href)="(https?:)?//', text), page
        assert "```" not in text or "repository" in page.parts, page
    for sheet in site.rglob("*.css"):
        assert not re.search(r"""(url\(|@import )["']?(https?:)?//""", sheet.read_text()), sheet
    for page, expected in {
        "reference/api.html": 'id="p2pftl.experiments.api.Model.predict"',
        "reference/policies.html": 'id="p2pftl.twin.interfaces.Aggregator.merge"',
        "reference/scenario-keys.html": "learning rate in the first round",
        "reference/error-messages.html": "exists already; choose another name",
        "how-to/extend.html": "centred clipping",
        "repository/topologies/ring-8.yaml.html": "ring",
    }.items():
        assert expected in (site / page).read_text(), page
    table, reference = (ROOT / "docs/reference/errors.md").read_text(), site / "reference"
    shown = re.findall(r'<h2 id="e\d+">(E\d+)', (reference / "error-messages.html").read_text())
    assert shown == re.findall(r"^\| (E\d+)", table, re.MULTILINE)
    keys = re.findall(r"<li><code>(\w+)", (reference / "scenario-keys.html").read_text())
    assert set(keys) >= set(list_keys(build_json_schema())) - {"use", "kind"}


@pytest.mark.slow
def test_docs_build_fails_on_broken_links(source: Path) -> None:
    targets = ["nowhere.md", "security.md#no-anchor", "../examples/gone.py", "../README.md#missing"]
    (source / "docs/broken.md").write_text("\n".join(f"[a]({target})" for target in targets))
    result = run_program(sys.executable, "-m", "mkdocs", "build", folder=source, succeeds=False)
    for word in ("nowhere.md", "#no-anchor", "gone.py", "#missing"):
        assert re.search(f"WARNING.*{word}", result.stderr), result.stderr
