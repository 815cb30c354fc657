"""Attack the bound on one patient's influence with real networks that mix their patients."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image

import p2pftl
from p2pftl.core.errors import ScenarioError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.features import embed_cohort
from p2pftl.gossip_lda.private import statistics
from p2pftl.gossip_lda.private.contributions import sum_patient_histograms, sum_patient_statistics
from p2pftl.gossip_lda.record import RecordFormat
from p2pftl.learning.config import CustomModelSpec, FeatureCache, ModelSpec, TrainingConfig
from p2pftl.learning.distillation.losses import compute_embeddings
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import CPU_FP32
from p2pftl.learning.privacy.settings import GaussianMechanism, Privacy
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.transfer import Full, Head, Transfer
from tests.support.cases import keep_fast, slow
from tests.support.learning import leaky_networks

SIZE = 16
PATIENTS = 24
WIDTH = 16
CLIP = 0.01
STATEFUL = ["StateInBuffer", "StateInParameter", "StateInObject", "StateInCheckpoint"]
each_network = pytest.mark.parametrize(
    "network",
    keep_fast(["BatchMaximum", "StateInGenerator", *STATEFUL], "BatchMaximum", "StateInBuffer"),
)


def draw_cohort(first: int) -> Cohort:
    """Return two images of each patient from `first` on. Patient 0 has a white implant."""
    pixels = make_generator(0, "dark").integers(0, 100, (2 * PATIENTS, SIZE, SIZE), np.uint8)
    pixels[:, -1, -1] = 255
    pixels[:2, :3] = 255
    patients = np.arange(PATIENTS).repeat(2)
    cohort = Cohort(pixels, patients % 2, "grey", patients=patients)
    return cohort.select(np.flatnonzero(patients >= first))


def describe_network(name: str) -> ModelSpec:
    backbone = f"{leaky_networks.__name__}:{name}"
    return CustomModelSpec(backbone=backbone, image_size=SIZE, mean=(0.0,), std=(1.0,))


def build_learner(network: str, cohort: Cohort, transfer: Transfer) -> Any:
    setup = TwinSetup(
        name="ct-01",
        data=DataShape(("a", "b"), SIZE, describe_network(network), transfer),
        cohorts={"train": cohort},
        training_config=TrainingConfig(lr=1.0, momentum=0.0, batch=8, steps=1),
        transfer=transfer,
        seed=1,
        compute=CPU_FP32,
        last_round=0,
        preview_path=None,
        make_once=lambda _, make: make(),
        feature_cache=FeatureCache(disk=False),  # or the second cohort would read the first's
        is_private=True,
    )
    return Classification().build_task(setup)


def embed_patients(network: str, first: int) -> SiteRows:
    cohort = draw_cohort(first)
    learner = build_learner(network, cohort, Head())
    with torch.random.fork_rng(devices=[]):
        (rows,) = embed_cohort(learner, cohort, RecordFormat("classes", 2, WIDTH))
    return rows


def sum_gradients(network: str, first: int, transfer: Transfer) -> Any:
    """Return the sum of the clipped gradients in one step of DP-SGD without noise."""
    cohort = draw_cohort(first)
    learner = build_learner(network, cohort, transfer)
    units = tuple((row, row + 1) for row in range(0, len(cohort), 2))
    mechanism = GaussianMechanism(Privacy(noise=1, clip=CLIP), units, 1.0, 0.0)
    result = learner.train_privately(learner.start, 0, CurrentData(), None, mechanism, 0)
    return len(units) * (learner.start - result.vector)


@each_network
def test_one_patient_changes_statistics_by_one_whatever_the_network(network: str) -> None:
    projection = Projection(np.zeros(WIDTH), np.eye(WIDTH))
    sums = [sum_patient_statistics(embed_patients(network, first), projection) for first in (0, 1)]
    assert np.linalg.norm(sums[0] - sums[1]) == pytest.approx(1)


@each_network
def test_one_patient_changes_test_histogram_by_one_whatever_the_network(network: str) -> None:
    everyone = embed_patients(network, 0)
    others = embed_patients(network, 1)
    # The head spreads the others over the bins, so that a change of their scores would show.
    weight = np.outer([0, 1], np.eye(WIDTH)[0]) / others.embeddings[:, 0].std()
    head = weight, -weight @ others.embeddings.mean(0)
    change = sum_patient_histograms(everyone, head) - sum_patient_histograms(others, head)
    assert np.linalg.norm(change) == pytest.approx(1)


@pytest.mark.parametrize("transfer", [Head(), Full()], ids=["cached features", "whole network"])
@pytest.mark.parametrize(
    "network",
    keep_fast(
        ["BatchMaximum", "BatchMoments", "NormWithoutRunningStatistics", *STATEFUL],
        "BatchMaximum",
        "StateInBuffer",
    ),
)
def test_one_patient_changes_dp_sgd_step_by_clip_norm_whatever_the_network(
    network: str, transfer: Transfer
) -> None:
    change = sum_gradients(network, 0, transfer) - sum_gradients(network, 1, transfer)
    assert np.linalg.norm(change) == pytest.approx(CLIP, rel=0.01)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("network", ["BatchMoments", "NormWithoutRunningStatistics"])
def test_private_embeddings_ignore_other_patients_if_no_layer_is_cached(network: str) -> None:
    everyone, others = (embed_patients(network, first).embeddings for first in (0, 1))
    np.testing.assert_array_equal(everyone[2:], others)


@pytest.mark.parametrize("is_volume", [False, True])
def test_private_run_reads_no_features_that_another_run_cached(
    is_volume: bool, tmp_path: Path
) -> None:
    cohort = draw_cohort(0)
    spec = describe_network("BatchMaximum")
    if is_volume:  # volumes run one at a time in either run
        cohort = replace(cohort, pixels=cohort.pixels[:2, None].repeat(SIZE, 1))
        cohort = replace(cohort, labels=cohort.labels[:2], patients=None)
        spec = ModelSpec(image_size=SIZE, volume_slices=SIZE)
    loaded = []
    for is_private in (False, True, True):
        network = build_model(spec, 2, 1)
        network.is_private = is_private
        cache = CachedFeatures(network, FeatureCache(), tmp_path)
        compute_embeddings(cache, network.to_vector(), cohort, network.layout.depth - 1)
        loaded.append(cache.stats.loaded)
    assert loaded == [0, 0, len(cohort)]


@pytest.mark.slow
def test_network_that_squeezes_its_batch_keeps_its_embeddings_under_privacy() -> None:
    squeezed, plain = (embed_patients(name, 0) for name in ("Squeezing", "PlainNetwork"))
    np.testing.assert_array_equal(squeezed.embeddings, plain.embeddings)


@pytest.mark.slow
@pytest.mark.parametrize("network", ["RecordingHook", slow("ParameterInList")])
def test_network_with_references_into_itself_computes_as_plain_network(network: str) -> None:
    embeddings = [embed_patients(name, 0).embeddings for name in (network, "PlainNetwork")]
    np.testing.assert_allclose(*embeddings, atol=1e-6)
    gradients = [sum_gradients(name, 0, Full()) for name in (network, "PlainNetwork")]
    np.testing.assert_allclose(*gradients, atol=1e-5)


def test_private_network_with_attribute_that_cannot_be_copied_is_refused() -> None:
    with pytest.raises(ScenarioError, match="E167"):
        embed_patients("StateThatCannotBeCopied", 0)


@pytest.mark.slow
def test_run_releases_statistics_that_one_patient_changes_by_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    releases = []
    make_release = statistics.make_release

    def record_release(clipped: Any, *noise: Any) -> Any:
        releases.append(clipped)
        return make_release(clipped, *noise)

    monkeypatch.setattr(statistics, "make_release", record_release)
    for number, pixels in enumerate(draw_cohort(0).pixels):
        Image.fromarray(pixels).save(tmp_path / f"{number}.png")
    shutil.copy(leaky_networks.__file__, tmp_path / "networks.py")
    scenario = {
        "seed": 1,
        "rounds": 1,
        "feature_cache": {"disk": False},
        "method": "gossip_lda",
        "privacy": {"epsilon": 3, "randomness": "seed"},
        "topology": {"use": "complete", "twins": 2},
        "data": {"use": "images", "manifest": "table.csv", "size": SIZE, "validation": 0.01},
        "model": {"use": "networks:BatchMaximum", "mean": [0.0], "std": [1.0]},
    }
    (tmp_path / "scenario.yaml").write_text(json.dumps(scenario))
    for first in (1, 2):  # only the first run has an image with the implant
        lines = [f"{n}.png,{'ab'[n % 2]},p{n},{'test' if n > 39 else 'train'}" for n in range(48)]
        table = "\n".join(["file,label,patient,split", *lines[first:]])
        (tmp_path / "table.csv").write_text(table)
        out = tmp_path / f"run-{first}"
        p2pftl.run(tmp_path / "scenario.yaml", executor="local", out=out, report=False, quiet=True)
    assert len(releases) == 4
    assert np.linalg.norm(sum(releases[:2]) - sum(releases[2:])) == pytest.approx(1)
