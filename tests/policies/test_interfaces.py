"""The public interfaces of the policies."""

import doctest
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from p2pftl import policies
from p2pftl.core.plugins.policy_files import check_policy_class
from p2pftl.core.plugins.registry import INTERFACES, find_policy, list_policies

ROOT = Path(__file__).parents[2]
BASES = {
    "topology": policies.TopologyPolicy,
    "mixing": policies.Mixing,
    "incident": policies.Incident,
    "data": policies.DataSource,
    "split": policies.PatientSplit,
    "task": policies.TaskPolicy,
    "transfer": policies.Transfer,
    "knowledge": policies.DistillationPolicy,
    "aggregator": policies.Aggregator,
    "codec": policies.Codec,
    "pace": policies.Pace,
    "partners": policies.Partners,
    "cloud": policies.Coordinator,
    "exchange": policies.ExchangePolicy,
    "metric": policies.ImageMetric,
    "sink": policies.SinkPolicy,
    "algorithm": policies.LocalAlgorithm,
    "attack": policies.Attack,
}
IMPORT = re.compile(r"^ *(?:>>> )?(?:from|import) (p2pftl\.[\w.]+)", re.MULTILINE)
PUBLIC_MODULES = {"p2pftl.policies", "p2pftl.errors"}


@pytest.mark.parametrize("interface", INTERFACES)
def test_built_in_policies_implement_the_exported_interface(interface: str) -> None:
    assert list_policies(interface)
    for name in list_policies(interface):
        check_policy_class(find_policy(interface, name), BASES[interface])


@pytest.mark.parametrize("interface", INTERFACES)
def test_policy_interface_docstring_example_runs(interface: str) -> None:
    base = BASES[interface]
    text = base.__doc__ or ""
    test = doctest.DocTestParser().get_doctest(text, {"__name__": __name__}, interface, None, 0)
    assert any(example.want for example in test.examples)
    assert set(IMPORT.findall(text)) <= PUBLIC_MODULES
    assert doctest.DocTestRunner(verbose=False).run(test, clear_globs=False).failed == 0
    (name,) = re.findall(r"\.\.\. class (\w+)", text)
    check_policy_class(test.globs[name], base)


def test_policy_package_exports_match_type_stub() -> None:
    stub = runpy.run_path(f"{policies.__file__}i")
    typed = {name: value for name, value in stub.items() if not name.startswith("_")}
    assert typed == {name: getattr(policies, name) for name in dir(policies)}


@pytest.mark.slow
def test_policy_package_exports_are_lazy_and_do_not_import_torch() -> None:
    program = (
        "import sys, p2pftl.policies; print('numpy' in sys.modules);"
        "from p2pftl.policies import *; print('numpy' in sys.modules, 'torch' in sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert loaded.split() == ["False", "True", "False"]


# examples/hospital and the code that measures the studies are tools, not plug-ins.
@pytest.mark.parametrize(
    "pattern", ["examples/*.py", "scenarios/*.py", "studies/**/*.py", "docs/how-to/extend.md"]
)
def test_shipped_plugins_import_only_public_modules(pattern: str) -> None:
    scenarios = "".join(file.read_text("utf-8") for file in ROOT.glob("studies/*/*.yaml"))
    tools = {file for file in ROOT.glob("studies/**/*.py") if f"{file.name}:" not in scenarios}
    files = [file for file in ROOT.glob(pattern) if file not in tools]
    assert files
    for file in files:
        assert set(IMPORT.findall(file.read_text("utf-8"))) <= PUBLIC_MODULES, file
