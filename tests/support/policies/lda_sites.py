"""Sites with random embeddings for `gossip_lda`."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np

from p2pftl.core import events
from p2pftl.core.params import ParameterLayout, Vector
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.learner import LdaLearner
from p2pftl.gossip_lda.policy import LdaHead, Records
from p2pftl.learning.config import ModelSpec, TrainingConfig
from p2pftl.learning.distillation.extension import extend_layout
from p2pftl.learning.interfaces import (
    CachedBackbone,
    CurrentData,
    LocalTrainingResult,
    RoundWorkload,
)
from p2pftl.learning.lda.class_statistics import compute_class_statistics
from p2pftl.learning.lda.ridge import fit_linear_discriminant
from p2pftl.learning.privacy.ledger import SimulatedLedger
from p2pftl.learning.transfer import Head, TrainingPlan
from p2pftl.policies.pace import Synchronous
from p2pftl.twin.twin import Twin
from p2pftl.twin.twin_parts import AttackHooks
from tests.support.toys import Outcome, Toy, toy

WIDTH, CLASSES = 24, 3
CENTRES = 0.35 * make_generator(1, "centres").normal(size=(CLASSES, WIDTH))
LAYOUT = ParameterLayout(
    ("head.weight", "head.bias"), ((CLASSES, WIDTH), (CLASSES,)), ("weight", "weight"), (0, 0)
)
POLICY = LdaHead(sends_records=True)
STUDY_POLICY = LdaHead(sends_records=True, compares_pooling=True)


def draw_site(name: str, patients: int = 20, *, flipped: bool = False) -> Cohort:
    """Two similar images of each patient, with skewed classes and a mean square of 1."""
    generator = make_generator(1, "site", name)
    labels = generator.choice(CLASSES, patients, p=generator.dirichlet([2.0] * CLASSES))
    points = (CENTRES[labels] + generator.normal(size=(patients, WIDTH))).repeat(2, 0)
    points += 0.1 * generator.normal(size=points.shape)
    points /= np.sqrt((points**2).mean(1, keepdims=True))
    labels = (labels + flipped) % CLASSES
    return Cohort(points, labels.repeat(2), "grey", patients=np.arange(patients).repeat(2))


@dataclass(frozen=True)
class Embedded:
    """Stands in for a classifier with frozen features; `studies` gives its images by round."""

    studies: Callable[[int], Cohort]
    now: list[Cohort] = field(default_factory=list)
    layout: ParameterLayout = LAYOUT
    classes, training_config, samples = CLASSES, TrainingConfig(), 40

    def initial_parameters(self) -> Vector:
        return np.zeros(self.layout.size, np.float32)

    def training_plan(self, round: int) -> TrainingPlan:
        return Head().plan(round, self.layout)

    def find_cached_backbone(self, plan: TrainingPlan, data: CurrentData) -> CachedBackbone:
        return CachedBackbone()

    def workload(self, round: int, data: CurrentData) -> RoundWorkload:
        self.now[:] = [self.studies(round)]
        return RoundWorkload((), 0, len(self.now[0]))

    def cohort(self, split: str, data: CurrentData) -> Cohort:
        return self.now[0]

    def embed_images(self, model: Vector, cohort: Cohort, *_: object) -> Any:
        return cohort.pixels

    def compute_image_logits(self, model: Vector, cohort: Cohort, round: int) -> Any:
        import torch

        head = get_head(model, self.layout)
        return torch.from_numpy(cohort.pixels @ head[:, :-1].T + head[:, -1])

    def compute_logits(self, *_: object) -> tuple[None, None]:
        return None, None

    def score_outputs(self, logits: object, split: str, *_: object) -> Mapping[str, Any]:
        return {"loss": 0.0} if split == "train" else {}


def build_lda_learner(base: Any, policy: LdaHead, **changes: Any) -> Any:
    """Extend a classifier's learner as a run does. `changes` are fields of `TwinSetup`."""
    setup: Any = SimpleNamespace(
        name="ct-01",
        data=SimpleNamespace(model=ModelSpec(embedding="all")),
        seed=1,
        ledger=SimulatedLedger(),
        projection=None,
        has_study_labels=False,
    )
    vars(setup).update(changes)
    return policy.extend_task(base, extend_layout(base.layout, ModelSpec(), policy), setup)


class UnscoredLearner(LdaLearner):
    """Skips the metrics of several labels, which need a network."""

    def train_locally(self, vector: Vector, *_: Any, **__: Any) -> LocalTrainingResult:
        return LocalTrainingResult(vector, 0.0, 0, 0, 0.0, {})

    def score(self, *_: Any, **__: Any) -> Mapping[str, Any]:
        return {}


@dataclass(frozen=True)
class Sites(Toy):
    """Twins with the LDA head; `studies` and `forge` replace the data and the records of some."""

    studies: Mapping[str, Callable[[int], Cohort]] = field(default_factory=dict)
    forge: Mapping[str, Callable[[Vector], Vector]] = field(default_factory=dict)
    policy: LdaHead = POLICY
    head_layout: ParameterLayout = LAYOUT

    def __call__(self, name: str) -> Twin:
        inner: Any = Embedded(
            self.studies.get(name, lambda _: draw_site(name)), layout=self.head_layout
        )
        task = build_lda_learner(inner, self.policy, name=name)
        if self.policy.kind == "labels":
            task = UnscoredLearner(
                **{f.name: getattr(task, f.name) for f in fields(task) if f.init}
            )
        exchange, attack_hooks = self.settings.exchange, AttackHooks()
        assert exchange is not None
        if name in self.forge:
            attack_hooks.is_attacking = lambda: True  # type: ignore[method-assign]
            attack_hooks.forge_statistics = self.forge[name]  # type: ignore[assignment, method-assign]
        return Twin(
            name,
            task,
            replace(self.settings, knowledge=self.policy),
            self.simulated_network.topology,
            self.keys.get_keys(name),
            exchange=partial(
                exchange.build,
                round_trip=partial(self.simulated_network.round_trip_upper_bound, name),
            ),
            attack_hooks=lambda _: attack_hooks,
            description={
                "train": 40,
                "validation": 0,
                "test": 0,
                "patients": 20,
                "labels": (),
                "scanner": {},
            },
        )


def make_sites(topology: Any = None, *, suspects: Any = "name", **settings: Any) -> Sites:
    own = {
        key: settings.pop(key)
        for key in ("studies", "forge", "policy", "head_layout")
        if key in settings
    }
    settings = {
        "rounds": 3,
        "pace": Synchronous(5.0),
        "exchange": Records(suspects, "shared"),
    } | settings
    return Sites(**vars(toy(topology and topology.build(1), **settings)), **own)


def get_head(vector: Vector, layout: ParameterLayout = LAYOUT) -> Any:
    weight, bias = layout.unflatten(vector[: layout.size]).values()
    return np.column_stack((weight, bias))


def get_pooling_choices(vector: Vector, blocks: int = 1) -> tuple[bool, ...]:
    return tuple(map(bool, vector[-blocks:]))


def fit_pooled(cohorts: list[Cohort]) -> Any:
    points, labels = (
        np.concatenate([getattr(c, k) for c in cohorts]) for k in ("pixels", "labels")
    )
    statistics = compute_class_statistics(points, labels, CLASSES)
    return np.column_stack(fit_linear_discriminant(statistics, CLASSES, None, "diagonal"))


def get_last(outcome: Outcome) -> dict[str, events.RecordsMerged]:
    return {event.twin: event for event in outcome.of(events.RecordsMerged)}
