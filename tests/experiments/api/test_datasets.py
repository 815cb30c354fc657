"""Test `p2pftl.run(data=...)` with PyTorch datasets, and `predict` on their inputs."""

import itertools
import random
from collections import defaultdict
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset, default_collate
from torchvision import transforms
from torchvision.datasets import ImageFolder

import p2pftl
from p2pftl.core.plugins.given_objects import GivenObject
from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.data.datasets.source import UserDatasets
from p2pftl.errors import P2pftlError
from p2pftl.experiments.api.scenarios import resolve_scenario_arguments
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.experiments.api import SMALL, Net, draw, make_sites
from tests.support.experiments.api import train as train_with_report

IMAGES, LABELS = draw(0)
NORMALISE = transforms.Normalize([0.485, 0.456, 0.406], [0.229, 0.224, 0.225])
RING = {"use": "ring", "twins": 3}
GLOBAL_GENERATOR = np.random.default_rng()
SEEN: list[Tensor] = []

train = partial(train_with_report, report=False, force=True, out="run")


class Recording(nn.Module):
    """A linear classifier that records the inputs on which it is trained."""

    def __init__(self, width: int = 256) -> None:
        super().__init__()
        self.body = nn.Linear(width, 3)
        self.head = nn.Linear(3, 2)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training and len(inputs) > 2:  # trial passes have two inputs
            SEEN.append(inputs.detach().clone())
        return self.head(self.body(inputs.flatten(1)))


class Noisy:
    """Rows whose first value is their index, and whose second is a random number."""

    def __init__(self, draw_number: Any, count: int = 24) -> None:
        self.draw_number = draw_number
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return torch.tensor([index, float(self.draw_number())]), index % 2


@pytest.fixture(autouse=True)
def forget_inputs() -> None:
    SEEN.clear()


def write_folder(root: Path, seed: int, classes: tuple[str, ...] = ("clear", "lesion")) -> Path:
    for number, (image, label) in enumerate(zip(*draw(seed), strict=True)):
        (root / classes[label]).mkdir(parents=True, exist_ok=True)
        transforms.ToPILImage()(image).save(root / classes[label] / f"{number}.png")
    return root


def list_places(scenario: Any = None, **arguments: Any) -> list[tuple[str, int, str, str]]:
    """Return the dataset, index, twin and part of each item."""
    with resolve_scenario_arguments(scenario, {"seed": 1, **arguments}, "local") as provided:
        shards = build_federation(load_scenario(*provided)).shards
    return [
        (sample.file, sample.index, twin, part)
        for twin, shard in shards.items()
        for part in ("train", "validation", "own_test")
        for sample in getattr(shard, part)
    ]


def list_findings(run: p2pftl.Run, code: str) -> list[Any]:
    return [finding for finding in run.findings if finding.code == code]


def test_image_folders_reach_the_network_unchanged_and_nothing_is_copied(tmp_path: Path) -> None:
    transform = transforms.Compose([transforms.ToTensor(), NORMALISE])
    north, south = (ImageFolder(write_folder(tmp_path / f"{k}", k), transform) for k in (0, 1))
    module = Recording(768)
    run = train(model=module, data={"north": north, "St. Mary's": Subset(south, range(12))})
    images = torch.stack([image for image, _ in north])
    known = torch.cat([images, torch.stack([image for image, _ in south])])
    assert len(SEEN) == 4
    assert (torch.cat(SEEN)[:, None] == known).flatten(2).all(2).any(1).all()
    assert run.twins == ["St.-Mary-s", "north"]
    assert list_findings(run, "E306")
    assert not [file for file in (tmp_path / "cache").rglob("*") if file.is_file()]
    assert not list(run.path.rglob("*.png"))

    twin = run.twin("north")
    module.load_state_dict(load_file(run.path / "models/north.safetensors"))
    expected = module.eval()(images).detach()
    table = twin.predict(images)
    assert list(table.columns) == ["image", "prediction", "p(clear)", "p(lesion)"]
    assert table["p(lesion)"].tolist() == pytest.approx(expected.softmax(1)[:, 1], abs=1e-5)
    assert torch.allclose(twin.model()(images), expected, atol=1e-5)
    assert twin.predict(images[3])["p(lesion)"][0] == pytest.approx(table["p(lesion)"][3], abs=1e-6)
    unnormalised = IMAGES.repeat(1, 3, 1, 1)
    for wrong in (unnormalised, images * 3, images[..., :8], images[None], images[:0]):
        with pytest.raises(P2pftlError, match="E331"):
            twin.predict(wrong)
    with pytest.raises(P2pftlError, match="E620"):
        twin.predict(tmp_path / "0")


def make_dictionaries(inputs: Tensor) -> list[dict[str, Any]]:
    return [{"image": one, "label": k % 2, "note": "text"} for k, one in enumerate(inputs)]


def collate_pictures(items: list[tuple[Image.Image, int]]) -> Any:
    return default_collate([(np.array(picture), label) for picture, label in items])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("shape", "convert"),
    [
        ((1, 4, 6, 8), lambda inputs: (inputs.short().numpy(), LABELS.numpy()[:, None])),
        ((30,), lambda inputs: (inputs.double(), LABELS.tolist())),
        ((2, 5, 9), make_dictionaries),
        ((5, 9), lambda inputs: DataLoader(TensorDataset(inputs, LABELS), 5, shuffle=True)),
        (
            (5, 9),
            lambda inputs: p2pftl.Data(
                [(Image.fromarray(one.numpy()), k % 2) for k, one in enumerate(inputs)],
                collate_fn=collate_pictures,
            ),
        ),
    ],
    ids=["volumes in HU", "rows", "dictionaries", "loader", "collate_fn"],
)
def test_items_of_any_shape_and_form_are_trained_on_with_their_exact_values(
    shape: tuple[int, ...], convert: Any
) -> None:
    inputs = torch.randint(-1000, 2000, (2, 12, *shape), generator=torch.Generator()).float()
    data = {"a": convert(inputs[0]), "b": convert(inputs[1])}
    run = train(model=Recording(inputs[0, 0].numel()), data=data)
    known = {tuple(one.flatten().tolist()) for one in inputs.flatten(0, 1)}
    seen = {tuple(one.flatten().tolist()) for one in torch.cat(SEEN)}
    assert len(seen) >= 12
    assert seen <= known
    assert len(run.twin("a").predict(inputs[0])) == 12


def make_monai_draw() -> Any:
    transforms = pytest.importorskip("monai.transforms")
    transform = transforms.Compose([transforms.RandShiftIntensity(1.0, prob=1.0)])
    return lambda: transform(torch.zeros(1, 1, 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    "make_draw",
    [
        lambda: partial(torch.rand, ()),
        slow(lambda: lambda: np.random.rand()),
        slow(lambda: lambda: random.random()),
        slow(lambda: np.random.RandomState().rand),
        slow(lambda: lambda: GLOBAL_GENERATOR.random()),
        slow(lambda: partial(torch.rand, (), generator=torch.Generator())),
        slow(make_monai_draw),
    ],
    ids=["torch", "numpy", "python", "attribute", "global variable", "torch generator", "MONAI"],
)
def test_random_transforms_are_drawn_in_every_epoch_and_follow_the_seed(make_draw: Any) -> None:
    draws = []
    for seed in (1, 1, 2):
        SEEN.clear()
        state = torch.get_rng_state(), np.random.get_state()[1].tolist(), random.getstate()
        data = {"use": Noisy(make_draw()), "seed": 1}
        training = {"batch": 4, "epochs": 2}
        with torch.random.fork_rng(devices=[]):
            model = Recording(2)
        run = train(
            model=model, data=data, topology={"twins": 2}, rounds=2, training=training, seed=seed
        )
        assert torch.equal(state[0], torch.get_rng_state())
        assert state[1:] == (np.random.get_state()[1].tolist(), random.getstate())
        draws.append(torch.cat(SEEN).tolist())
    by_row = defaultdict(set)
    for row, number in draws[0]:
        by_row[row].add(number)
    assert {len(numbers) for numbers in by_row.values()} == {4}
    assert draws[0] == draws[1]
    assert not {number for _, number in draws[0]} & {number for _, number in draws[2]}
    assert len(list_findings(run, "E328")) == 2  # the validation and test items have them too


def test_dataset_that_ignores_the_seed_gets_a_finding() -> None:
    data = Noisy(lambda: np.random.default_rng().random())
    run = train(model=Recording(2), data=data, topology={"twins": 2})
    assert any("cannot be reproduced" in finding.text for finding in list_findings(run, "E328"))


def test_one_dataset_is_split_by_class_and_keeps_patients_together() -> None:
    inputs, labels = draw(0, count=120)
    patients = [f"Doe {k % 2} {k // 6}" for k in range(120)]
    data = {"use": p2pftl.Data((inputs, labels), patients=patients), "split": "dirichlet"}
    run = train(model=Net, data=data, topology=RING)
    rows = list_places(data=data, topology=RING)
    places = defaultdict(set)
    for _, index, twin, part in rows:
        places[patients[index]].add((twin, part))
    assert len(rows) == 120
    assert {len(own) for own in places.values()} == {1}
    assert not list_findings(run, "E306")
    for file in run.path.rglob("*"):
        assert file.is_dir() or b"Doe " not in file.read_bytes()


def make_site(seed: int, patients: Any, issuer: str | None = None) -> p2pftl.Data:
    return p2pftl.Data(draw(seed, count=len(patients)), patients=patients, issuer=issuer)


def test_patient_of_two_sites_is_never_both_trained_on_and_tested() -> None:
    ids = {"north": [*range(40)], "south": [f"{k:03}" for k in range(25, 65)]}
    data = {site: make_site(k, own) for k, (site, own) in enumerate(ids.items())}
    parts = defaultdict(set)
    for name, index, _, part in list_places(data=data):
        parts[int(ids[name.split("'")[1]][index])].add(part)
    assert len(parts) == 65
    assert {len(own) for own in parts.values()} == {1}


def test_sites_that_count_from_one_must_name_the_issuers_of_their_ids() -> None:
    def list_items(north: str | None, south: str | None) -> list[tuple[str, int, str, str]]:
        sites = {"north": make_site(0, range(20), north), "south": make_site(1, range(20), south)}
        return list_places(data=sites)

    with pytest.raises(P2pftlError, match=r"E306.*counted from 1(?s:.*)issuer"):
        list_items(None, None)
    with pytest.raises(P2pftlError, match=r"E306 data\['south'\].*no issuer"):
        list_items("north", None)
    assert len(list_items("north", "south")) == 40
    shared = list_items("registry", "registry")
    assert len({(index, part) for _, index, _, part in shared}) == 20
    assert {twin for _, _, twin, part in shared if part == "train"} == {"north", "south"}


@pytest.mark.parametrize("argument", ["validation", "test"])
def test_held_out_patient_that_another_site_trains_on_is_refused(argument: str) -> None:
    data = {"north": make_site(0, range(20)), "south": make_site(1, range(20, 40))}
    held_out = {"north": make_site(2, [39, 50, 51, 52]), "south": make_site(3, range(60, 64))}
    with pytest.raises(P2pftlError, match=r"E306.*1 of its 4 patients are also in data\['south'"):
        list_places(data=data, **{argument: held_out})


def test_entry_patient_keeps_items_together_with_an_own_task() -> None:
    items = [{"scan": torch.tensor([float(k)]), "patient": k // 4} for k in range(80)]
    own = {"model": nn.Linear(1, 1), "train": count_items, "evaluate": count_items}
    rows = list_places(data=items, topology=RING, monitor={"items": "max"}, **own)
    assert len({(index // 4, twin, part) for _, index, twin, part in rows}) == 20


def count_items(network: nn.Module, loader: Any, round: object = None) -> dict[str, int]:
    return {"items": len(loader.dataset)}


def test_item_that_two_sites_hold_is_never_both_trained_on_and_tested() -> None:
    rows = list_places(data={"north": draw(0, count=40), "south": draw(0, count=40)})
    assert len({(index, part) for _, index, _, part in rows}) == 40


def test_each_twin_gets_the_dataset_of_its_own_key() -> None:
    scenario = {"rounds": 1, "data": {"test": 0.34}, "topology": {"use": "line", "twins": 2}}
    data = {"site1": TensorDataset(*draw(1, count=24)), "site10": make_sites()["south"]}
    trained = [
        (twin, name) for name, _, twin, part in list_places(scenario, data=data) if part == "train"
    ]
    assert trained.count(("site1", "data['site1']")) == 13
    assert trained.count(("site10", "data['site10']")) == 6
    assert len(trained) == 19


def test_repeated_items_stay_together_and_copies_in_a_given_test_set_are_a_warning() -> None:
    oversampled = Subset(TensorDataset(*draw(0, count=30)), [*range(30)] * 2)
    run = train(model=Net, data=oversampled, topology={"twins": 2})
    rows = list_places(data=oversampled, topology={"twins": 2})
    places = {(index % 30, twin, part) for _, index, twin, part in rows}
    assert len(places) == 30
    assert not list_findings(run, "E305")
    (finding,) = list_findings(train(model=Net, data={"a": draw(0)}, test=draw(0)), "E305")
    assert finding.level.name == "WARNING"


@pytest.mark.slow
def test_rows_of_a_table_that_are_also_tested_are_a_warning_unless_equal_by_chance() -> None:
    measured = torch.randn(40, 6, generator=torch.Generator())
    labels = torch.arange(40) % 2
    for rows, count in ((measured, 1), ((measured > 0).float(), 0)):
        test = rows[:20], labels[:20]
        run = train(model=Recording(6), data=(rows, labels), test=test, topology=RING)
        assert len(list_findings(run, "E305")) == count


def mix_up(items: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    inputs, labels = default_collate(items)
    targets = nn.functional.one_hot(labels, 2).float()
    share = torch.rand(())
    return inputs.lerp(inputs.flip(0), share), targets.lerp(targets.flip(0), share)


def test_held_out_sets_must_say_whether_they_need_the_collate_function_of_the_data() -> None:
    arguments = {"model": Recording(), "topology": {"twins": 2}}
    data = p2pftl.Data(draw(0, count=40), collate_fn=mix_up)
    with pytest.raises(P2pftlError, match=r"E301 test: .*collate_fn"):
        train(**arguments, data=data, test=draw(1))
    run = train(**arguments, data=data, test=DataLoader(TensorDataset(*draw(1))))
    assert run.summary["status"] == "done"
    assert ((torch.cat(SEEN) * 255).frac() > 0.01).any()  # the inputs have 256 levels


@pytest.mark.slow
def test_unlike_networks_distil_from_a_public_dataset_of_other_items() -> None:
    def make_rows(count: int, seed: int) -> tuple[Tensor, Tensor]:
        rows = torch.randn(count, 6, generator=torch.Generator().manual_seed(seed))
        return rows, (rows[:, 0] > 0).long()

    # The site "small" has seen one class only, so it can learn the other only from its neighbour.
    rows, labels = make_rows(40, 1)
    with torch.random.fork_rng():  # a given module keeps its weights, which decide the scores
        torch.manual_seed(0)
        small_model = Recording(6)
    run_fedmd = partial(
        train,
        model=lambda: nn.Sequential(nn.Linear(6, 2)),
        twins={"small": {"model": small_model, "training": {"batch": 8}}},
        data={"large": make_rows(400, 0), "small": (rows[labels == 0], labels[labels == 0])},
        test=make_rows(100, 2),
        training={"lr": 0.05, "batch": 16},
        rounds=4,
    )
    public = make_rows(200, 3)[0], torch.zeros(200)
    scores = {}
    for method in ("fedmd", "local"):
        model = run_fedmd(method=method, public=public).twin("small").model()
        assert isinstance(model, Recording)
        inputs, truth = make_rows(100, 2)
        scores[method] = (model(inputs).argmax(1) == truth).float().mean()
    assert scores["fedmd"] > scores["local"] + 0.15
    for wrong, code in ((None, "E128"), (make_rows(400, 0), "E306"), (draw(0), "E331")):
        with pytest.raises(P2pftlError, match=code):
            run_fedmd(method="fedmd", public=wrong)


def test_folds_are_refused_beside_a_given_test_set() -> None:
    with pytest.raises(P2pftlError, match=r"E128.*cross-validation"):
        p2pftl.compare(model=Net, data=make_sites(), test=draw(5), folds=2)


@pytest.mark.slow
def test_gossip_lda_computes_the_frozen_features_of_each_item_once() -> None:
    class Counting(Recording):
        def forward(self, inputs: Tensor) -> Tensor:
            SEEN.append(inputs)
            return self.head(self.body(inputs.flatten(1)))

    inputs = torch.randn(120, 8, generator=torch.Generator()) - 1000
    labels = torch.arange(120) % 2
    inputs[labels == 1] += 6
    counts = []
    for rounds in (2, 4):
        SEEN.clear()
        run = train(
            model=lambda: Counting(8),
            data=(inputs, labels),
            topology=RING,
            method="gossip_lda",
            rounds=rounds,
            training={},
            feature_cache={"disk": False},
        )
        counts.append(sum(map(len, SEEN)))
    assert counts[0] == counts[1]
    assert run.headline.value > 0.9


def test_closed_form_head_is_refused_for_random_transforms() -> None:
    data = Noisy(partial(torch.rand, ()), 60)
    with pytest.raises(P2pftlError, match=r"E128 data: .*random transforms"):
        train(model=Recording(2), data=data, topology=RING, method="gossip_lda")


@pytest.mark.slow
def test_resume_is_refused_if_one_item_has_changed() -> None:
    inputs, labels = draw(0, count=60)
    arguments = {"model": Net, "data": (inputs, labels)}
    run = train(**arguments, topology={"twins": 2})
    assert p2pftl.run(run.path, **arguments, rounds=2, report=False).summary["status"] == "done"
    inputs[1, 0, 0, 0] += 0.5
    with pytest.raises(P2pftlError, match="E503"):
        p2pftl.run(run.path, **arguments, rounds=3, report=False)


class Unreadable(list[Any]):
    def __getitem__(self, index: Any) -> Any:
        raise FileNotFoundError("Jane Doe.dcm")


@pytest.mark.parametrize(
    ("south", "error"),
    [
        ((IMAGES[..., :8], LABELS), r"E331 data\['south'\]\[0\]"),
        ((IMAGES / 0, LABELS), "E331"),
        ((IMAGES * 2000 - 1000, LABELS), "E331 model"),
        ((IMAGES, LABELS + 0.5), "E333"),
        ((IMAGES, torch.eye(2)[LABELS]), "E333"),
        ((IMAGES, LABELS[:5]), "E333"),
        (TensorDataset(IMAGES), "E333"),
        (p2pftl.Data((IMAGES, LABELS), labels=1 - LABELS), "E333"),
        (p2pftl.Data((IMAGES, LABELS), labels=["a", "b"] * 6), "E333"),
        (p2pftl.Data((IMAGES, LABELS), patients=range(5)), "E333"),
        ((IMAGES, LABELS, LABELS), "E306"),
        (DataLoader(TensorDataset(IMAGES, LABELS), sampler=SubsetRandomSampler([0, 1])), "E301"),
        (p2pftl.Data((IMAGES, LABELS), collate_fn=list), "E301"),
        ([(Image.new("L", (16, 16)), 0)], "E330.*collating"),
        (Unreadable([0]), r"E330 data\['south'\]\[0\]: reading"),
        (iter([]), "E301"),
        ([], "E301"),
    ],
)
def test_unusable_dataset_is_refused_by_its_name(south: Any, error: str) -> None:
    with pytest.raises(P2pftlError, match=error) as raised:
        p2pftl.run(data={"north": draw(1), "south": south})
    assert "Doe" not in str(raised.value)


def test_sites_with_other_class_names_are_refused(tmp_path: Path) -> None:
    north = ImageFolder(write_folder(tmp_path / "a", 0), transforms.ToTensor())
    folder = write_folder(tmp_path / "b", 1, ("lesion", "normal"))
    south = ImageFolder(folder, transforms.ToTensor())
    with pytest.raises(P2pftlError, match="E333"):
        p2pftl.run(data={"north": north, "south": Subset(south, range(8))})


@pytest.mark.parametrize(
    "settings",
    [
        {"privacy": {"epsilon": 3}},
        {"training": {"rescan": 1}},
        {"training": {"flip": True}},
        {"twins": {"north": {"dose": 0.5}}},
        {"attacks": [{"use": "label_flip", "twins": ["north"]}]},
        {"model": {"use": Net, "mean": [0.5]}},
        {"arrivals": {}},
    ],
    ids=str,
)
def test_settings_that_need_the_built_in_readers_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(P2pftlError, match=r"E128.*own readers"):
        train(**{"model": Net, **settings})


BUILDER = """
import os, torch
from torch.utils.data import TensorDataset, random_split

def build():
    whole = TensorDataset(torch.rand(40, 1, 16, 16), torch.arange(40) % 2)
    return dict(zip("ab", random_split(whole, [20, 20])))
"""


@pytest.mark.slow
def test_scenario_file_builds_the_same_datasets_each_time_and_needs_a_split_by_site(
    tmp_path: Path,
) -> None:
    (tmp_path / "project.py").write_text(BUILDER)
    (tmp_path / "s.yaml").write_text(
        "topology: {use: complete, names: [a, b]}\ndata: {use: dataset, build: 'project:build'}\n"
    )
    with pytest.raises(P2pftlError, match=r"E303 data.split"):
        p2pftl.run("s.yaml", **SMALL)
    settings = SMALL | {"data": {"split": "site"}, "report": False}
    first, second = (p2pftl.run("s.yaml", **settings, out=out) for out in "xy")
    assert first.summary["digest"] == second.summary["digest"]


def test_builder_that_returns_another_order_in_another_process_is_refused() -> None:
    shifts = itertools.count(0, 2)
    given = GivenObject("build", "", lambda: (IMAGES.roll(next(shifts), 0), LABELS))
    source = UserDatasets(UserFunction(given, "build"))
    samples = source.list_samples({}, 0).samples
    assert len(source.read(samples)) == 12
    with pytest.raises(P2pftlError, match="E306"):
        deepcopy(source).read(samples)
