"""Test that a fingerprint tells objects apart by their behaviour, and by nothing else."""

import sys
from types import ModuleType
from typing import Any

import pytest

from p2pftl.core.plugins.fingerprints import compute_fingerprint

IMPORTS = (
    "import argparse, dataclasses, functools, logging, threading, torch\nfrom torch import nn\n"
)


def fingerprint_cell(cell: str) -> str:
    """Run a notebook cell in a new namespace, and return the fingerprint of its variable `f`."""
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(IMPORTS + cell, namespace)
    return compute_fingerprint(namespace["f"])


@pytest.mark.parametrize(
    "cell",
    [
        "f = lambda x: x * ?",
        "def f(x, scale=?): return x * scale",
        "f = (lambda scale: lambda x: x * scale)(?)",
        "SETTINGS = {'scale': ?}\nf = lambda xs: [x * SETTINGS['scale'] for x in xs]",
        "args = argparse.Namespace(scale=?)\nf = lambda x: x * args.scale",
        "def g(x): return f(x - ?)\ndef f(x): return g(x)",
        "@torch.no_grad()\ndef f(x): return x * ?",
        "@functools.cache\ndef f(x): return x * ?",
        "f = functools.partial(nn.functional.cross_entropy, ignore_index=?)",
        "f = nn.CrossEntropyLoss(torch.tensor([?, 3], dtype=torch.bfloat16))",
        "f = nn.Linear(200, 200, bias=False)\nnn.init.constant_(f.weight, ?)",
        "f = nn.ReLU()\nf.register_forward_hook(lambda *_: ?)",
        "class A:\n  @property\n  def scale(self): return ?\nclass f(A): pass",
        "class A:\n  def g(self): pass\na = A()\na.scale = ?\na.all = {a}\nf = a.g",
        "class A:\n  __slots__ = ['scale']\nf = A()\nf.scale = ?",
        "lock = threading.Lock()\nlog = logging.getLogger('a')\nf = lambda: (lock, log, ?)",
        "f = lambda: None\nf.fingerprint = 'v?'",
    ],
)
def test_fingerprint_is_equal_for_a_rerun_cell_and_differs_for_an_edited_one(cell: str) -> None:
    first = fingerprint_cell(cell.replace("?", "1"))
    assert fingerprint_cell("\n\n" + cell.replace("?", "1")) == first
    assert fingerprint_cell(cell.replace("?", "2")) != first


def test_fingerprint_of_a_dataclass_is_equal_for_a_rerun_cell_and_follows_its_values() -> None:
    """It also depends on the class's line. To change that would refuse to resume stored runs."""
    cell = "@dataclasses.dataclass(slots=True)\nclass A:\n  scale: int\nf = A(?)"
    first, again, edited = (fingerprint_cell(cell.replace("?", value)) for value in "112")
    assert first == again != edited


@pytest.mark.parametrize(
    "cell",
    [
        "model = ?\nf = lambda self: self.model",
        "f = nn.Dropout().train(? == 1)",
        "data = torch.full((200, 200), ?)\nf = lambda: data",
        "class A:\n  fingerprint = 'a'\n  def __call__(self): pass\nf = A()\nf.data = ?",
    ],
)
def test_fingerprint_ignores_data_and_variables_that_the_code_does_not_use(cell: str) -> None:
    assert fingerprint_cell(cell.replace("?", "1")) == fingerprint_cell(cell.replace("?", "2"))


def test_fingerprint_follows_a_function_into_the_users_module(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    helpers = ModuleType("helpers")
    monkeypatch.setitem(sys.modules, "helpers", helpers)
    cell = "import helpers\nf = lambda x: helpers.scale(x)"
    exec("def scale(x): return x * 2", vars(helpers))
    first = fingerprint_cell(cell)
    exec("def scale(x): return x * 3", vars(helpers))
    assert fingerprint_cell(cell) != first
