"""The plain installation suffices for a simulation, and the lower bounds are the tested ones."""

import subprocess
import sys
import sysconfig
import tomllib
from importlib.metadata import distributions, packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from p2pftl.core.utils.optional import FEATURES
from tests.support.runs import ROOT, write_scenario

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
USER_EXTRAS = ("data", "experiments", "hospital", "models", "privacy")
BASE = {one.name: one for one in map(Requirement, PROJECT["dependencies"])}
SMALL = {
    "rounds": 1,
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "synthetic_ct", "patients": 16, "slices": 1, "size": 128},
}


def run_without(packages: set[str], *arguments: object) -> subprocess.CompletedProcess[str]:
    """Run the command line in a new process, in which `packages` cannot be imported."""
    names = set(map(canonicalize_name, packages))
    modules = [
        module
        for module, owners in packages_distributions().items()
        if names.issuperset(map(canonicalize_name, owners))
    ]
    program = (
        f"import sys; sys.modules.update(dict.fromkeys({modules}));"
        "from p2pftl.__main__ import main; main()"
    )
    command = [sys.executable, "-c", program, *map(str, arguments)]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("package", "pinned"),
    [("torch", "2.9.1"), ("numpy", "2.3.2"), ("typer", "0.20.1")],
)
def test_bounds_admit_older_torch_and_the_versions_that_flower_needs(
    package: str, pinned: str
) -> None:
    assert pinned in BASE[package].specifier


@pytest.mark.skipif(Path(sys.prefix).name != ".venv-oldest", reason="run by make test-oldest")
def test_oldest_environment_has_exactly_the_lower_bounds() -> None:
    """The resolver silently takes a newer version if another package demands it."""
    extras = [line for extra in USER_EXTRAS for line in PROJECT["optional-dependencies"][extra]]
    bounds = {
        requirement.name: Version(bound.version)
        for requirement in map(Requirement, PROJECT["dependencies"] + extras)
        for bound in requirement.specifier
    }
    folders = [sysconfig.get_path("purelib")]  # Ray puts its own copy of psutil on `sys.path`
    for name, bound in bounds.items():
        (installed,) = distributions(name=name, path=folders)
        assert Version(installed.version.partition("+")[0]) == bound, name


@pytest.mark.slow
def test_quickstart_runs_without_any_optional_package(tmp_path: Path) -> None:
    optional = set().union(*FEATURES.values())
    assert not optional & BASE.keys()
    result = run_without(optional, "run", "quickstart", "--executor=local", "--out", tmp_path)
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "report.html").is_file()


@pytest.mark.parametrize(
    ("package", "settings"),
    [
        ("opacus", {"privacy": {"epsilon": 8}}),
        ("opacus", {"privacy": {"noise": 1.0}}),
        ("opacus", {"privacy": {"epsilon": 8}, "method": "gossip_lda"}),
        ("opendp", {"privacy": {"epsilon": 8, "randomness": "system"}, "method": "gossip_lda"}),
        (
            "pycocotools",
            {"task": "detection", "data": {"use": "synthetic_boxes", "patients": 8, "slices": 1}},
        ),
    ],
)
@pytest.mark.slow
def test_plan_gives_the_command_that_installs_a_missing_package(
    tmp_path: Path, package: str, settings: dict[str, object]
) -> None:
    model = {"backbone": "compact", "weights": "SYNTHETIC_CT_V2"}
    scenario = write_scenario(tmp_path, SMALL, model=model, **settings)
    result = run_without({package}, "plan", scenario)
    assert (result.returncode, result.stderr[:4]) == (2, "E620"), result.stderr
    assert result.stderr.endswith(f"pip install {package}\n")
