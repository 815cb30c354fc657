"""A missing optional package is one error with the `pip install` command that adds it."""

import re
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from p2pftl.core.errors import ScenarioError, UsageError
from p2pftl.core.plugins.policy_files import PolicyFile, import_policy_file
from p2pftl.core.utils.optional import FEATURES, require_packages, suggest_install
from p2pftl.scenario.load import load_scenario

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
COMMANDS = {
    "mlflow": "alembic mlflow-skinny sqlalchemy",
    "onnx": "onnx onnxruntime onnxscript",
    "pandas": "pandas",
    "tensorboard": "tensorboard",
    "volumes": "highdicom nibabel SimpleITK",
    "wandb": "wandb",
}


def list_packages(extra: str) -> set[str]:
    packages = set()
    for requirement in map(Requirement, EXTRAS[extra]):
        packages.add(requirement.name)
        if requirement.name == "p2pftl":
            packages.update(*map(list_packages, requirement.extras))
    return packages


@pytest.mark.parametrize(("feature", "packages"), COMMANDS.items())
def test_missing_optional_dependency_error_lists_packages_to_install(
    monkeypatch, feature, packages
):
    for package in packages.split():
        monkeypatch.setitem(sys.modules, package.removesuffix("-skinny"), None)
    with pytest.raises(UsageError) as caught:
        require_packages(feature, "this")
    assert (caught.value.code, caught.value.fix) == ("E620", f"pip install {packages}")


@pytest.mark.parametrize("feature", FEATURES)
def test_one_extra_for_users_installs_all_packages_of_a_feature(feature):
    extras = EXTRAS.keys() - {"dev", "docs", "lidc"}
    assert any(set(FEATURES[feature]) <= list_packages(extra) for extra in extras)


def test_install_line_of_readme_covers_its_section_on_own_images():
    (extra,) = re.findall(r"\$ pip install .*\[(\w+)\]", (ROOT / "README.md").read_text())
    for feature in ("pretrained", "compressed", "volumes", "segmentation", "detection"):
        assert set(FEATURES[feature]) <= list_packages(extra)


@pytest.mark.parametrize(
    ("error", "command"),
    [
        (ModuleNotFoundError(name="timm"), "pip install timm"),
        (ModuleNotFoundError(name="sklearn"), "pip install scikit-learn"),
        (ModuleNotFoundError(name="torch.nothing"), ""),
        (ModuleNotFoundError(name="tkinter"), ""),
        (ModuleNotFoundError(), ""),
        (ImportError(name="torch"), ""),
    ],
)
def test_pip_install_is_suggested_only_for_missing_third_party_package(error, command):
    assert suggest_install(error) == command


@pytest.mark.parametrize(("module", "is_package"), [("absent.nets", True), ("helper", False)])
def test_policy_import_error_suggests_pip_install_except_for_sibling_module(
    tmp_path, module, is_package
):
    (tmp_path / "helper.py").touch()
    with pytest.raises(ScenarioError) as caught:
        import_policy_file(PolicyFile(str(tmp_path / "mine.py"), f"import {module}".encode()))
    assert caught.value.code == "E139"
    assert ("pip install" in caught.value.fix) == is_package
    assert ("pip install absent" in caught.value.fix) == is_package


@pytest.mark.parametrize(
    ("use", "fix"),
    [
        ("absent:create_model", "pip install absent"),
        ("absent.networks.nets:UNet", "pip install absent"),
        ("my_nett:Net", "my_net?"),
        ("absent.py:Net", "put it"),
        ("os.path:exists", "Python file"),
    ],
)
def test_model_import_error_suggests_pip_install_only_for_missing_package(tmp_path, use, fix):
    (tmp_path / "my_net.py").touch()
    (tmp_path / "a.yaml").write_text(
        f'rounds: 1\ndata: synthetic_ct\ntopology: {{use: ring, twins: 2}}\nmodel: "{use}"\n'
    )
    with pytest.raises(ScenarioError) as caught:
        load_scenario(tmp_path / "a.yaml")
    assert caught.value.code == "E139"
    assert fix in caught.value.fix
    assert ("pip install" in caught.value.fix) == ("pip install" in fix)
