"""Test turning the classes of a notebook into a module."""

from __future__ import annotations

import linecache
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

from p2pftl.core.errors import P2pftlError
from p2pftl.core.plugins.policy_files import PolicyFile
from p2pftl.scenario.notebook_code import write_module

RunCell = Callable[[str], dict[str, Any]]


@pytest.fixture
def run_cell(monkeypatch: pytest.MonkeyPatch) -> RunCell:
    """Run a cell and keep its text, as IPython does."""
    monkeypatch.setitem(sys.modules, "cells", ModuleType("cells"))
    namespace = vars(sys.modules["cells"])

    def run(cell: str) -> dict[str, Any]:
        namespace.setdefault("_ih", ["no Python !"]).append(cell)
        name = f"<cell-{len(namespace['_ih'])}>"
        monkeypatch.setitem(linecache.cache, name, (len(cell), None, cell.splitlines(True), name))
        exec(compile(cell, name, "exec"), namespace)
        return namespace

    return run


def test_notebook_code_export_uses_latest_definition_of_dataclass(run_cell: RunCell) -> None:
    run_cell("from dataclasses import dataclass")
    for k in (1, 2):
        cells = run_cell(f"@dataclass(frozen=True)\nclass Policy:\n    k: int = {k}")
    source = write_module({"Policy": cells["Policy"]})
    assert PolicyFile("notebook.py", source.encode()).import_module().Policy().k == 2


def test_notebook_code_export_rejects_two_classes_with_same_name(run_cell: RunCell) -> None:
    old, new = (run_cell(f"class Net:\n    def width(self): return {k}")["Net"] for k in (1, 2))
    with pytest.raises(P2pftlError, match="called Net"):
        write_module({"Old": old, "New": new})


def test_notebook_code_export_keeps_submodule_and_future_imports(run_cell: RunCell) -> None:
    run_cell("from __future__ import annotations\nimport PIL.ImageOps")
    cells = run_cell("class Net:\n    def flip(self) -> Net: return PIL.ImageOps.flip(self)")
    source = write_module({"Net": cells["Net"]})
    assert "import PIL.ImageOps" in source
    PolicyFile("notebook.py", source.encode()).import_module()
