"""A run is resumed, and reused by a comparison, only if its identity is the same."""

import shutil
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from torch import nn

import p2pftl
from p2pftl.core.plugins.import_scan import find_project_files, list_import_names
from p2pftl.errors import P2pftlError
from p2pftl.experiments.comparison.bounds import apply_seed
from p2pftl.experiments.comparison.run_matrix import build_run_specs, load_variants
from p2pftl.experiments.comparison.superseded import SupersededRuns
from p2pftl.experiments.runner.run import run_scenario
from p2pftl.experiments.runner.run_folder import SUPERSEDED_FOLDER
from p2pftl.experiments.runner.run_identity import list_differences
from p2pftl.reporting.report.terminal.live import choose_display
from p2pftl.scenario.load import load_scenario
from tests.stored.made_up_data import write_cohort, write_picture
from tests.support.stored import call, read_tree

NETWORK = """\
from pathlib import Path

from torch import nn

BIAS = Path(__file__).with_name("bias.txt").read_text() == "yes"


def make(classes):
    import identity_layers

    return nn.Sequential(nn.Flatten(), nn.Linear(identity_layers.count(), classes, BIAS))
"""
LAYERS = "def count():\n    from identity_sizes import SIDE\n\n    return SIDE**2\n"
SCENARIO = {
    "seed": 1,
    "rounds": 2,
    "topology": {"use": "file", "path": "graph.csv"},
    "data": {"use": "images", "path": "ct", "manifest": "ct/manifest.csv", "size": 16},
    "model": {"use": "net:make"},
    "evaluate": {"subgroups": ["ward"]},
    "method": "gossip",
}
COMPARE = "compare s.yaml --methods gossip,local --seeds 1 --jobs 1 --out out"


def replacing(name: str, old: str, new: str) -> Callable[[Path], object]:
    def change(folder: Path) -> None:
        text = (folder / name).read_text()
        assert old in text
        (folder / name).write_text(text.replace(old, new))

    return change


CHANGES = {
    "label": (replacing("ct/manifest.csv", "\n0.png,healthy", "\n0.png,ill"), "data have changed"),
    "class name": (replacing("ct/manifest.csv", "ill", "sick"), "data have changed"),
    "exclusion": (replacing("ct/manifest.csv", "ID-3,east,", "ID-3,east,yes"), "data have changed"),
    "pixels": (lambda folder: write_picture(folder / "ct/5.png", 999), "data have changed"),
    "subgroup": (replacing("ct/manifest.csv", "ID-3,east", "ID-3,west"), "described differently"),
    "graph": (replacing("graph.csv", "b,c", "a,c"), "topology.sha256 is"),
    "setting": (replacing("s.yaml", "size: 16", "size: 16\n  test: 0.3"), "data.test is 0.3"),
    "section": (replacing("s.yaml", "seed: 1", "seed: 1\ndevice: {}"), "device is set"),
    "import in a function": (replacing("identity_sizes.py", "16", "16 + 0"), "identity_sizes.py"),
}


@pytest.fixture(autouse=True)
def forget_project(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "path", [*sys.path])
    yield
    forget_modules()


def forget_modules() -> None:
    for name in [name for name in sys.modules if name.startswith("identity_")]:
        del sys.modules[name]


def write_project(folder: Path) -> Path:
    write_cohort(folder / "ct", 45)
    header, *lines = (folder / "ct/manifest.csv").read_text().splitlines()
    lines = [f"{header},ward,exclude", *(f"{line},east," for line in lines)]
    (folder / "ct/manifest.csv").write_text("\n".join(lines).replace("0,east", "0,west"))
    (folder / "net.py").write_text(NETWORK)
    (folder / "bias.txt").write_text("yes")
    (folder / "identity_layers.py").write_text(LAYERS)
    (folder / "identity_sizes.py").write_text("SIDE = 16\n")
    (folder / "unrelated.py").write_text("")
    (folder / "graph.csv").write_text("source,target\na,b\nb,c\n")
    (folder / "s.yaml").write_text(yaml.safe_dump(SCENARIO))
    return folder


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A project whose comparison has finished its first run."""
    folder = write_project(tmp_path / "project")
    spec = plan_runs(folder)[0]
    spec.prepare_folder()
    p2pftl.run(spec.scenario_file, out=spec.folder, quiet=True, report=False)
    return folder


def plan_runs(folder: Path, out: Path | None = None) -> list:
    return build_run_specs(
        load_variants(folder / "s.yaml", ()), [1], out or folder / "out", apply_seed
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", CHANGES)
def test_resume_and_comparison_name_the_same_difference(
    project: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    change, text = CHANGES[name]
    run = project / "out/gossip/seed-1"
    before = read_tree(run)
    change(project)
    with pytest.raises(P2pftlError, match=f"E503 .*{text}"):
        resume(project, run)
    assert read_tree(run) == before
    SupersededRuns(project / "out", in_process=True).keep_aside(plan_runs(project))
    assert text in caplog.text
    (kept,) = project.glob(f"out/{SUPERSEDED_FOLDER}/*/gossip/seed-1")
    assert (read_tree(kept), run.exists()) == (before, False)


def resume(project: Path, run: Path) -> None:
    (spec,) = plan_runs(project)
    spec.prepare_folder(resume=True)
    scenario = load_scenario(spec.scenario_file, ["rounds=3"])
    run_scenario(
        scenario,
        out=run,
        executor="local",
        address=None,
        make_display=lambda: choose_display(quiet=True),
        force=False,
        resume=True,
        report=False,
    )


@pytest.mark.slow
def test_release_place_and_unrelated_files_are_no_part_of_the_identity(project: Path) -> None:
    moved = project.rename(project.with_name("moved"))
    (moved / "unrelated.py").write_text("CHANGED = True")
    replacing("out/gossip/seed-1/scenario.yaml", p2pftl.__version__, "0.6.0")(moved)
    replacing("out/gossip/seed-1/scenario.yaml", "fine_tune: 0\n", "")(moved)  # a later key
    assert plan_runs(moved)[0].summary is not None


def test_key_that_the_release_of_a_run_lacked_differs_unless_it_has_its_default(
    project: Path,
) -> None:
    replacing("out/gossip/seed-1/scenario.yaml", "fine_tune: 0\n", "")(project)
    scenario = replace(plan_runs(project)[0].scenario, fine_tune=1)
    assert [one.key for one in list_differences(project / "out/gossip/seed-1", scenario)] == [
        "fine_tune"
    ]


@pytest.mark.slow
def test_changed_copy_of_the_project_does_not_reuse_the_runs_of_the_original(project: Path) -> None:
    copy = shutil.copytree(project, project.with_name("copy"))
    (copy / "identity_sizes.py").write_text("SIDE = 4 * 4\n")
    assert plan_runs(copy, project / "out")[0].summary is None


@pytest.mark.slow
def test_finished_run_without_checkpoint_is_kept_before_it_begins_again(project: Path) -> None:
    run = project / "out/gossip/seed-1"
    before = read_tree(run)
    resume(project, run)
    (kept,) = run.glob(f"{SUPERSEDED_FOLDER}/*")
    assert read_tree(kept) == before
    assert p2pftl.open(run).summary["rounds"] == 3


@pytest.mark.slow
def test_finished_run_whose_summary_is_damaged_is_kept_aside(project: Path) -> None:
    (project / "out/gossip/seed-1/summary.json").write_text("{")
    SupersededRuns(project / "out", in_process=True).keep_aside(plan_runs(project))
    assert len([*project.glob(f"out/{SUPERSEDED_FOLDER}/*/gossip/seed-1/events.msgpack")]) == 1


@pytest.mark.slow
def test_comparison_runs_again_after_each_correction_and_keeps_the_earlier_results(
    tmp_path: Path,
) -> None:
    folder = write_project(tmp_path)
    call(folder, COMPARE)
    table = (folder / "out/summary.csv").read_bytes()
    assert "kept" not in call(folder, COMPARE)
    CHANGES["exclusion"][0](folder)
    assert "kept 2 earlier runs" in call(folder, COMPARE)
    flow = p2pftl.open(folder / "out/gossip/seed-1").summary["evaluation"]["flow"]
    assert flow["usable"]["patients"] == 44
    assert next(folder.glob(f"out/{SUPERSEDED_FOLDER}/*/summary.csv")).read_bytes() == table
    (folder / "bias.txt").write_text("no")
    assert "a variable that net:make uses" in call(folder, COMPARE)


@pytest.mark.slow
def test_module_behind_the_import_in_a_python_object_blocks_a_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_project(tmp_path)
    monkeypatch.syspath_prepend(folder)

    def make(classes: int) -> nn.Module:
        import identity_layers

        return nn.Sequential(nn.Flatten(), nn.Linear(identity_layers.count(), classes))

    p2pftl.run(folder / "s.yaml", model=make, out=folder / "run", quiet=True, report=False)
    CHANGES["import in a function"][0](folder)
    with pytest.raises(P2pftlError, match=r"E503 .*identity_sizes\.py"):
        p2pftl.run(folder / "run", model=make, rounds=3, quiet=True, report=False)


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("import os, numpy, missing", ""),
        ("def f():\n import identity_a", "identity_a"),
        ("from identity_p import one", "identity_p/__init__ identity_p/one identity_p/two"),
        ("import identity_n.inner.deep", "identity_n/inner/deep identity_a"),
        ("importlib.import_module('identity_a')", "identity_a"),
        (
            "import_module(f'identity_p.t{name}')",
            "identity_p/__init__ identity_p/two identity_p/ten",
        ),
        (
            "__import__(name)",
            "identity_a identity_b identity_p/__init__ identity_p/one identity_p/two"
            " identity_p/ten",
        ),
    ],
)
def test_scan_finds_the_files_that_code_may_import(
    tmp_path: Path, code: str, expected: str
) -> None:
    files = {
        "identity_a": "",
        "identity_b": "",
        "identity_p/__init__": "",
        "identity_p/one": "def f():\n from . import two",
        "identity_p/two": "",
        "identity_p/ten": "",
        "identity_n/inner/deep": "import identity_a",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / f"{name}.py").write_text(text)
    found = find_project_files(list_import_names(code.encode()), tmp_path)
    assert found == {tmp_path / f"{name}.py" for name in expected.split()}
