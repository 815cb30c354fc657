"""A partition can be kept across seeds, exported, and read back."""

import csv
import re
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from typer.testing import CliRunner

from p2pftl.core.errors import DataError
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.cli.app import app

SOURCES = {
    "images": "{use: images, path: pictures, size: 16, block: 2, split: dirichlet}",
    "npz": "{use: npz, path: data.npz, size: 16, split: dirichlet}",
    "synthetic": "{use: synthetic_ct, patients: 60, split: dirichlet}",
}


def write_scenario(folder: Path, source: str) -> Path:
    pixels = np.random.default_rng(0).integers(0, 256, (80, 16, 16), np.uint8)
    labels = np.arange(80) % 2
    for number, label in enumerate(labels):
        file = folder / "pictures" / ("ill", "normal")[label] / f"{number}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels[number]).save(file)
    np.savez(
        folder / "data.npz",
        train_images=pixels[:60],
        train_labels=labels[:60],
        test_images=pixels[60:],
        test_labels=labels[60:],
    )
    scenario = folder / "scenario.yaml"
    scenario.write_text(
        f"seed: 1\nrounds: 1\ntopology: {{use: ring, twins: 3}}\ndata: {SOURCES[source]}\n"
    )
    return scenario


def build(scenario: Path, *settings: str) -> Federation:
    return build_federation(load_scenario(scenario, settings))


def build_from_table(scenario: Path, table: str, *settings: str) -> Federation:
    file = scenario.with_name("partition.csv")
    file.write_text(table)
    return build(scenario, f"data.split={{use: table, path: {file}}}", *settings)


@pytest.mark.parametrize("source", SOURCES)
def test_data_seed_overrides_run_seed_for_partitioning_data_among_twins(
    tmp_path: Path, source: str
) -> None:
    scenario = write_scenario(tmp_path, source)
    expected = build(scenario, "seed=0").shards
    assert build(scenario, "seed=2", "data.seed=0").shards == expected
    assert build(scenario, "seed=2").shards != expected


@pytest.mark.parametrize("source", SOURCES)
def test_exported_data_partition_reloads_to_same_twin_data_sets(
    tmp_path: Path, source: str
) -> None:
    scenario = write_scenario(tmp_path, source)
    drawn = build(scenario, "data.left_out_sites=[far]")
    read = build_from_table(scenario, drawn.tabulate_partition(), "data.left_out_sites=[far]")
    assert read.shards == drawn.shards
    assert read.left_out_shards == drawn.left_out_shards


def test_saved_data_partition_survives_moving_the_data_and_changing_the_seed(
    tmp_path: Path,
) -> None:
    table = build(write_scenario(tmp_path / "old", "images")).tabulate_partition()
    shutil.move(tmp_path / "old", tmp_path / "new")
    moved = build_from_table(tmp_path / "new" / "scenario.yaml", table, "seed=9")
    assert moved.tabulate_partition() == table


def test_cross_validation_keeps_twin_assignment_of_saved_data_partition(tmp_path: Path) -> None:
    scenario = write_scenario(tmp_path, "images")
    table = build(scenario).tabulate_partition()
    folded = build_from_table(scenario, table, "data.folds=3").tabulate_partition()
    assert folded != table
    assert re.findall(r"ct-\d+", folded) == re.findall(r"ct-\d+", table)


@pytest.mark.parametrize(
    ("pattern", "replacement", "code"),
    [
        (",train", ",later", "E334"),
        slow("ct-01", "ct-09", "E334"),
        slow(",ill,", ",normal,", "E334"),
        slow(r"\.png", ".jpg", "E334"),
        slow(r"ill/.*\n", "", "E334"),
    ],
    ids=["split", "twin", "label", "unknown image", "missing image"],
)
def test_saved_data_partition_that_does_not_match_the_data_is_refused(
    tmp_path: Path, pattern: str, replacement: str, code: str
) -> None:
    scenario = write_scenario(tmp_path, "images")
    table = re.sub(pattern, replacement, build(scenario).tabulate_partition(), count=1)
    with pytest.raises(DataError, match=code):
        build_from_table(scenario, table)


@pytest.mark.slow
def test_plan_command_writes_owner_only_partition_file_and_never_overwrites_it(
    tmp_path: Path,
) -> None:
    scenario = write_scenario(tmp_path, "images")
    file = tmp_path / "partition.csv"
    command = ["plan", str(scenario), "--partition", str(file)]
    assert CliRunner().invoke(app, command).exit_code == 0
    assert CliRunner().invoke(app, [*command, "--seed", "2"]).exit_code == 2
    assert file.read_text() == build(scenario).tabulate_partition()
    assert file.stat().st_mode & 0o077 == 0


def write_copies(folder: Path, patients: str, *, noise: int = 2) -> Path:
    """Write 24 pictures of the sites a and b. Picture 1, at b, is a copy of picture 0, at a."""
    generator = np.random.default_rng(0)
    pixels = generator.integers(20, 230, (24, 16, 16)).repeat(4, 1).repeat(4, 2)
    pixels[1] = pixels[0] + generator.integers(0, noise + 1, (64, 64))
    lines = ["file,label,patient,site"]
    for k, image in enumerate(pixels):
        Image.fromarray(image.astype(np.uint8)).save(folder / f"{k}.png")
        patient = {"none": "", "each": f"p{k}", "pairs": f"p{k // 2}"}[patients]
        site = "ab"[(k // 2 if patients == "pairs" else k) % 2]
        lines.append(f"{k}.png,{k // 2 % 2},{patient},{site}")
    (folder / "labels.csv").write_text("\n".join(lines))
    scenario = folder / "scenario.yaml"
    scenario.write_text(
        "rounds: 1\ntopology: {use: complete, names: [a, b]}\n"
        "data: {use: images, manifest: labels.csv, size: 16}\n"
    )
    return scenario


def tabulate_copies(twin: str, part: str) -> str:
    """Return a partition for `write_copies` that gives picture 1 this twin and part."""
    lines = [f"{k}.png,{'ab'[k // 4 % 2]},{'train' if k < 16 else 'test'}" for k in range(24)]
    lines[1] = f"1.png,{twin},{part}"
    return "\n".join(["file,twin,split", *lines])


def find_places(federation: Federation) -> dict[str, tuple[str, str]]:
    rows = csv.DictReader(federation.tabulate_partition().splitlines())
    return {row["file"]: (row["twin"], row["split"]) for row in rows}


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(("patients", "noise"), [("each", 2), ("none", 2), ("none", 0)])
@pytest.mark.parametrize("place", [("a", "test"), ("b", "train"), ("a", "train"), ("", "unused")])
def test_partition_that_separates_copies_is_used_with_a_note(
    tmp_path: Path, patients: str, noise: int, place: tuple[str, str]
) -> None:
    scenario = write_copies(tmp_path, patients, noise=noise)
    federation = build_from_table(scenario, tabulate_copies(*place))
    places = find_places(federation)
    assert (places["0.png"], places["1.png"]) == (("a", "train"), place)
    is_noted = any(re.match("E305 2 of 24 .*optimistic", one) for one in federation.catalogue.notes)
    # Near copies of stated patients are always reported.
    assert is_noted == (patients == "each" or place in (("a", "test"), ("b", "train")))


def test_partition_that_divides_a_named_patient_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="E306"):
        build_from_table(write_copies(tmp_path, "pairs"), tabulate_copies("a", "test"))


@pytest.mark.parametrize("folds", [(), ("data.folds=3",)])
def test_near_copy_at_another_site_stays_at_its_site(
    tmp_path: Path, folds: tuple[str, ...]
) -> None:
    scenario = write_copies(tmp_path, "each")
    by_site = build(scenario, "data.split=site", *folds)
    by_table = build_from_table(scenario, tabulate_copies("b", "train"), *folds)
    for places in map(find_places, (by_site, by_table)):
        assert (places["0.png"][0], places["1.png"][0]) == ("a", "b")
