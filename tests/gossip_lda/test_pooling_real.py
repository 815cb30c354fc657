"""Compare the federated choice of pooling with both rules, on studies made of real pictures.

The reference rules are plain NumPy on the pooled studies. Each picture is embedded once.
"""

import csv
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.policy import Records
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.distillation.losses import compute_embeddings
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.pretrained.hub import pin_model
from p2pftl.learning.tasks.network_learner import NO_CACHE
from tests.support.hub import require_hub_model
from tests.support.policies.study_sites import (
    Study,
    fit_reference_key_slices,
    fit_reference_mean,
    make_study_sites,
    measure_auroc,
    measure_twin_auroc,
)
from tests.support.toys import simulate

BACKBONE = "timm/resnet18.a1_in1k"
SEEDS = range(100, 108)


def embed_pictures(pictures: Iterable[Image.Image], size: int) -> Any:
    resized = (one.convert("L").resize((size, size), Image.Resampling.BILINEAR) for one in pictures)
    pixels = np.stack([np.asarray(one) for one in resized])
    spec: Any = pin_model(PretrainedSpec(BACKBONE, embedding="stages", size=size))
    network = build_model(replace(spec, image_size=size), 2, 1)
    cohort = Cohort(pixels, np.zeros(len(pixels), np.int64), "grey")
    return compute_embeddings(CachedFeatures(network, NO_CACHE), network.to_vector(), cohort)


def cut_tiles(folder: Path, files: Iterable[str]) -> Iterator[Image.Image]:
    """Yield 20 tiles of plain lung and then one with a nodule, for each slice."""
    generator = np.random.default_rng(0)
    coco = json.loads((folder / "coco.json").read_text())
    ids = {Path(image["file_name"]).name: image["id"] for image in coco["images"]}
    for file in files:
        image = Image.open(folder / file).convert("L")
        number = ids[Path(file).name]
        boxes = np.array([one["bbox"] for one in coco["annotations"] if one["image_id"] == number])
        centres = boxes[:, :2] + boxes[:, 2:] / 2
        points = generator.integers(80, 272, (2000, 2))
        points = points[(np.abs(points[:, None] - centres).max(2) > 28).all(1)]
        is_bright = np.array(image)[points[:, 1], points[:, 0]] > 100
        plain = points[np.argsort(is_bright, kind="stable")][:20]
        nodule = (centres[0] + generator.integers(-4, 5, 2)).astype(int)
        for x, y in np.vstack([plain, nodule]).tolist():
            yield image.crop((x - 16, y - 16, x + 16, y + 16))


@cache
def embed_tiles(data: Path) -> list[Study]:
    """Return each patient's 21 tiles, labelled by whether the patient had contrast agent."""
    folder = data / "luna_boxes"
    table = csv.DictReader((folder / "manifest.csv").read_text().splitlines())
    rows = {row["patient"]: row for row in table}.values()
    tiles = embed_pictures(cut_tiles(folder, (row["file"] for row in rows)), 112)
    labels = [int(row["contrast"]) for row in rows]
    return [*map(Study, tiles.reshape(len(rows), 21, -1), labels, strict=True)]


@cache
def embed_slices(folder: Path) -> Any:
    files = sorted(folder.iterdir(), key=lambda file: int(re.findall(r"\d+", file.stem)[-1]))
    return embed_pictures(map(Image.open, files), 224)


def draw_nodule_studies(data: Path, generator: np.random.Generator) -> Iterator[Study]:
    """Yield studies of 10 to 20 tiles. In every second study, one tile shows a nodule."""
    patients = embed_tiles(data)
    for number, patient in enumerate(generator.permutation(len(patients))):
        tiles = patients[patient].slices[: generator.integers(10, 21)].copy()
        place = generator.integers(len(tiles))
        if number % 2:
            tiles[place] = patients[patient].slices[20]
        yield Study(tiles, number % 2)


def draw_contrast_studies(data: Path, generator: np.random.Generator) -> Iterator[Study]:
    """Yield studies of 10 to 20 tiles, whose label is a property of all tiles."""
    patients = embed_tiles(data)
    for patient in generator.permutation(len(patients)):
        tiles, label = patients[patient]
        yield Study(tiles[: generator.integers(10, 21)], label)


def draw_covid_studies(data: Path, generator: np.random.Generator) -> Iterator[Study]:
    """Yield 80 studies and then 200 from other files. Half have COVID-19 in 5 % of the slices."""
    pools = [embed_slices(data / "sars_cov2_ct" / name) for name in ("NonCOVID", "COVID")]
    held_out = [generator.permutation(40)[np.arange(len(pool)) // 8] % 3 == 0 for pool in pools]
    for is_test, studies in ((False, 80), (True, 200)):
        plain, covid = (pool[mask == is_test] for pool, mask in zip(pools, held_out, strict=True))
        for number, length in enumerate(generator.integers(20, 61, studies)):
            slices = generator.choice(plain, length)
            count = round(0.05 * length) if number % 2 else 0
            slices[:count] = generator.choice(covid, count)
            yield Study(slices, number % 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("draw_studies", "count"),
    [(draw_nodule_studies, 300), (draw_covid_studies, 80), (draw_contrast_studies, 80)],
)
def test_federated_slice_pooling_choice_nearly_matches_best_pooling_on_real_images(
    real_data: Path,
    tmp_path: Path,
    draw_studies: Any,
    count: int,
) -> None:
    require_hub_model(BACKBONE)
    scores = []
    for seed in SEEDS:
        studies = [*draw_studies(real_data, np.random.default_rng(seed))]
        train = studies[:count]
        test = studies[count:]
        sites = make_study_sites(train, exchange=Records())
        outcome = simulate(sites, tmp_path / str(seed))
        mean = measure_auroc(fit_reference_mean(train), test, uses_key_slices=False)
        key_slices = measure_auroc(fit_reference_key_slices(train), test, uses_key_slices=True)
        chosen = np.mean([measure_twin_auroc(vector, test) for vector in outcome.vectors.values()])
        scores.append([mean, key_slices, chosen])
    mean, key_slices, chosen = np.mean(scores, 0)
    print(f"AUROC: mean {mean:.1f}, key slices {key_slices:.1f}, federated choice {chosen:.1f}")
    assert chosen >= max(mean, key_slices) - 2
