"""Synthetic CT with known clusters of twins."""

from dataclasses import replace

import pytest

from p2pftl.core.params import Vector
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Cohort, Shard
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Full
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT
from tests.support.learning.classifiers import fit_model

NAMES = tuple(f"ct-{k}" for k in range(1, 7))
PLANTED = (("ct-1", "ct-3", "ct-5"), ("ct-2", "ct-4", "ct-6"))
SOURCE = "source"
SCANNERS = {
    name: AcquisitionSettings("SIEMENS", "bone", hu_offset=20)
    if name in PLANTED[1]
    else AcquisitionSettings()
    for name in (SOURCE, *NAMES)
}
PATIENTS = 8  # of each twin; the source has as many as all of them


@pytest.fixture(scope="module")
def cohorts(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Cohort]:
    """Sixteen slices each, both classes equally.

    The second group calls healthy what the first calls consolidation.
    """
    count = len(NAMES)
    source = SyntheticCT(
        task="consolidation",
        patients=2 * PATIENTS * count,
        cache=str(tmp_path_factory.mktemp("cache")),
    )
    samples = source.list_samples(SCANNERS, 3).samples
    order = {
        patient: k
        for label in (0, 1)
        for k, patient in enumerate(sorted({s.patient for s in samples if s.label == label}))
    }
    places = {
        SOURCE: range(count, 2 * count),
        **{name: range(k, k + 1) for k, name in enumerate(NAMES)},
    }
    shards = {
        name: Shard(
            tuple(sample for sample in samples if order[sample.patient] % (2 * count) in place),
            (),
            (),
        )
        for name, place in places.items()
    }
    made = source.prepare(shards, SCANNERS, 3, lambda done, of: None)
    found = {name: source.read(shard.train) for name, shard in made.items()}
    return {
        name: replace(cohort, labels=1 - cohort.labels) if name in PLANTED[1] else cohort
        for name, cohort in found.items()
    }


@pytest.fixture(scope="module")
def model() -> FlatModule:
    prepare_torch()
    return build_model(ModelSpec(), 2, 3)


@pytest.fixture(scope="module")
def start(model: FlatModule, cohorts: dict[str, Cohort]) -> Vector:
    """A first stage on other patients.

    From it only the head is learnt: a whole network would learn such small shards by heart.
    """
    vector = model.to_vector()
    for round in range(4):
        lesson = Full().plan(round, model.layout)
        training_config = TrainingConfig("adam", lr=0.003, batch=16, epochs=3, shift=4, flip=True)
        vector = fit_model(
            model,
            vector,
            cohorts[SOURCE],
            training_config,
            lesson,
            Full(),
            seed=3,
            twin=SOURCE,
            round=round,
        ).vector
    return vector
