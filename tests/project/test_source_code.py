"""What the source promises: no unpickling or evaluating of what a file or a peer said, and Ray only
where it belongs.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

import p2pftl

PACKAGE = Path(p2pftl.__file__).parent
SOURCES = [str(path.relative_to(PACKAGE)) for path in sorted(PACKAGE.rglob("*.py"))]

FORBIDDEN_MODULES = {"pickle", "cloudpickle", "_pickle", "dill", "joblib", "marshal", "shelve"}
PRIVATE_RAY = re.compile(r"\bray\._|_raylet|\b(_system_config|_temp_dir)=")
FORBIDDEN_CALLS = {
    "eval",
    "exec",
    "compile",
    "__import__",
    "torch.load",
    "torch.jit.load",
    "yaml.load",
    "yaml.unsafe_load",
    "yaml.full_load",
}


@pytest.fixture(scope="module", params=SOURCES)
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def nodes(name: str) -> list[ast.AST]:
    """All nodes of a file, the whole module first."""
    return list(ast.walk(ast.parse((PACKAGE / name).read_text(encoding="utf-8"))))


def imported(nodes: list[ast.AST]) -> set[str]:
    """First parts of all modules imported anywhere in a file."""
    found: set[str] = set()
    for item in nodes:
        if isinstance(item, ast.Import):
            found |= {alias.name.split(".")[0] for alias in item.names}
        elif isinstance(item, ast.ImportFrom) and item.module:
            found.add(item.module.split(".")[0])
    return found


def calls(nodes: list[ast.AST]) -> set[str]:
    return {ast.unparse(item.func) for item in nodes if isinstance(item, ast.Call)}


def test_nothing_is_unpickled_or_evaluated(nodes: list[ast.AST]) -> None:
    assert not imported(nodes) & FORBIDDEN_MODULES
    assert not calls(nodes) & FORBIDDEN_CALLS
    loads = [
        item
        for item in nodes
        if isinstance(item, ast.Call) and ast.unparse(item.func) in {"np.load", "numpy.load"}
    ]
    assert all(
        any(
            word.arg == "allow_pickle" and ast.unparse(word.value) == "False"
            for word in load.keywords
        )
        for load in loads
    )


def test_ray_and_rich_are_imported_where_they_belong(name: str, nodes: list[ast.AST]) -> None:
    found = imported(nodes)
    places = ("simulation/ray/", "results/ray_metrics.py")
    assert "ray" not in found or name.startswith(places)
    assert "random" not in found
    assert "rich" not in found or name.startswith(
        ("report/terminal/", "compare/output/progress_view", "cli/")
    )
    assert not {"pydantic", "typer"} & found or name.startswith(("scenario/", "cli/"))


def test_private_functions_of_ray_are_not_used(name: str, nodes: list[ast.AST]) -> None:
    text = ast.unparse(nodes[0])
    assert not PRIVATE_RAY.search(text)


@pytest.mark.parametrize(
    "module",
    ["protocol.twin", "protocol.cloud", "simulation.local", "simulation.conductor"],
)
def test_the_core_loads_without_ray_rich_pydantic_and_typer(module: str) -> None:
    program = (
        f"import sys, p2pftl.{module}; print([name for name in ('ray', 'rich', 'pydantic', 'typer',"
        " 'torch') if name in sys.modules])"
    )
    found = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert found.stdout.strip() == "[]"


def test_the_scan_has_power() -> None:
    tree = ast.parse("import pickle\nfrom ray.util import x\ntorch.load('f')\nz = eval('1')")
    nodes = list(ast.walk(tree))
    assert imported(nodes) == {"pickle", "ray"}
    assert calls(nodes) == {"torch.load", "eval"}
