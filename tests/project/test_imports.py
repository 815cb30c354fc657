"""The core imports no heavy library, and the source checks of `make check` can fail."""

import pkgutil
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from p2pftl.experiments import api
from tests.project.check_source import find_faults

CORE = ("twin.twin", "twin.cloud", "simulation.local", "simulation.scheduler")


@pytest.mark.slow
def test_core_modules_do_not_import_heavy_dependencies() -> None:
    program = (
        f"import sys, {', '.join(f'p2pftl.{module}' for module in CORE)};"
        "print({'ray', 'rich', 'pydantic', 'typer', 'torch'} & set(sys.modules))"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True).strip() == "set()"


def test_every_part_of_a_divided_package_has_a_layer() -> None:
    root = Path(__file__).parents[2]
    settings = tomllib.loads((root / "tests/project/import_contracts.toml").read_text("utf-8"))
    contract = settings["tool"]["importlinter"]["contracts"][0]
    layers = {name for layer in contract["layers"] for name in layer.split(" | ")}
    for package in contract["exhaustive_ignores"]:
        parts = pkgutil.iter_modules([root / "p2pftl" / package])
        assert {f"{package}.{part.name}" for part in parts} <= layers


@pytest.mark.parametrize(
    "line",
    [
        "compile(text, 'f', 'exec')",
        "ray.init(_temp_dir=folder)",
        "np.load(file, allow_pickle=True)",
        'raise Error("E118")',
        "# see TRUST.md",
        "rows, columns = 1, 2",
        "size = 1 if small else 2 if medium else 3",
        "for row in rows if wanted else (): pass",
        "[row for row in (rows if wanted else ())]",
        "suffix = 's' * (count != 1)",
        "notes = [note] * twin.is_late",
        "twin.completed += 1",
        "_, self.twin.model.shared = merge(own)",
    ],
)
def test_source_linter_detects_forbidden_patterns(tmp_path: Path, line: str) -> None:
    (tmp_path / "module.py").write_text(f"re.compile(pattern)\n{line}\n")
    assert [fault.split(":")[1] for fault in find_faults(tmp_path)] == ["2"]


@pytest.mark.parametrize(
    "line",
    ["isinstance(policy, Other | LdaHead)", "get_policy_name(policy) == 'lda'", "policy == Head()"],
)
def test_source_linter_forbids_policy_specific_branches_only_in_core(
    tmp_path: Path, line: str
) -> None:
    for folder in ("twin", "policies"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "module.py").write_text(f"isinstance(policy, Aggregator)\n{line}\n")
    (fault,) = find_faults(tmp_path)
    assert fault.startswith(f"{tmp_path / 'twin' / 'module.py'}:2:")


def test_source_linter_detects_missing_package_docstring(
    tmp_path: Path,
) -> None:
    (tmp_path / "part").mkdir()
    (tmp_path / "part" / "__init__.py").touch()
    assert len(list(find_faults(tmp_path))) == 1


def test_package_dir_lists_public_api_without_importing_it() -> None:
    program = (
        "import sys, p2pftl;"
        "print(*dir(p2pftl), *{'torch', 'p2pftl.experiments.api'} & set(sys.modules))"
    )
    listed = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert set(listed) == {*api.__all__, "errors", "policies", "__version__"}


def test_test_modules_do_not_import_each_other() -> None:
    pattern = re.compile(r"^\s*(from|import) tests\b.*\b(test_\w+|conftest)\b", re.MULTILINE)
    files = Path(__file__).parents[1].rglob("*.py")
    assert not [file for file in files if pattern.search(file.read_text())]
