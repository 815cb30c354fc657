"""Simulate the answers of a model with their labels, and find where the watch stops the model.

`python -m tests.support.hospital.label_streams` prints the figures of
docs/how-to/daily-operation.md.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from p2pftl.hospital.pacs.answer_scores import LabelledAnswer, score_answers
from p2pftl.hospital.pacs.e_process import (
    Validation,
    summarize_validation,
    weigh_evidence,
)
from p2pftl.reporting.results.chance import LEVEL, Floats

Draw = Callable[[np.random.Generator, int], Iterable[tuple[Any, Any]]]
"""Draws the answer and the truth for a number of patients."""


def classify(recalls: Sequence[float], shares: Sequence[float] | None = None) -> Draw:
    """Return a classifier with a recall for each class, on patients with these shares."""

    def draw(random: np.random.Generator, count: int) -> Iterable[tuple[str, str]]:
        classes = len(recalls)
        truth = random.choice(classes, count, p=shares)
        wrong = (truth + random.integers(1, classes, count)) % classes
        given = np.where(random.random(count) < np.take(recalls, truth), truth, wrong)
        return zip(map(str, given.tolist()), map(str, truth.tolist()), strict=True)

    return draw


def admit(draw: Draw) -> Draw:
    """Return only such validation patients on which a classifier of two classes beats chance."""

    def redraw(random: np.random.Generator, count: int) -> Iterable[tuple[str, str]]:
        while True:
            pairs = list(draw(random, count))
            if sum(given == truth for given, truth in pairs) > (count + 1.645 * count**0.5) / 2:
                return pairs

    return redraw


def rank(signals: Sequence[float], prevalence: float = 0.5) -> Draw:
    """Return a model with a signal for each label: 0 is chance, and 1.4 an AUROC of 0.84."""

    def draw(random: np.random.Generator, count: int) -> Iterable[tuple[Any, Any]]:
        truth = (random.random((count, len(signals))) < prevalence).astype(float)
        given = truth * signals + random.normal(size=truth.shape)
        return zip(given.tolist(), truth.tolist(), strict=True)

    return draw


def estimate(slope: float, noise: float = 0.45, offset: float = 0.0) -> Draw:
    """Return a regression model for values with a deviation of 10."""

    def draw(random: np.random.Generator, count: int) -> Iterable[tuple[Any, Any]]:
        truth = random.normal(size=count)
        given = slope * truth + offset + noise * random.normal(size=count)
        return (((10 * one, 10.0), 10 * true) for one, true in zip(given, truth, strict=True))

    return draw


def segment(dice: float) -> Draw:
    """Return a segmentation model with this mean Dice."""
    return lambda random, count: (
        (one, 0.02) for one in random.beta(4 * dice, 4 - 4 * dice, count).tolist()
    )


@dataclass
class TunedClassifier:
    """A classifier whose threshold maximises the accuracy on its validation patients."""

    signal: float
    threshold: float = 0.0

    def validate(self, random: np.random.Generator, count: int) -> Iterable[tuple[str, str]]:
        truth = np.arange(count) % 2
        scores = self.signal * truth + random.normal(size=count)
        self.threshold = max(scores, key=lambda value: np.sum((scores > value) == truth))
        return self._decide(scores, truth)

    def answer(self, random: np.random.Generator, count: int) -> Iterable[tuple[str, str]]:
        truth = random.integers(0, 2, count)
        return self._decide(self.signal * truth + random.normal(size=count), truth)

    def _decide(self, scores: Floats, truth: Any) -> Iterable[tuple[str, str]]:
        given = (scores > self.threshold).astype(int)
        return zip(map(str, given.tolist()), map(str, truth.tolist()), strict=True)


@dataclass(frozen=True)
class Stream:
    """A model that answers as `before` until the label `change`, and then as `after`.

    Attributes:
        validation: number of validation patients, who are drawn anew for each stream
        validated: draws the validation patients, if they are unlike the later ones
    """

    kind: str
    before: Draw
    validation: int
    after: Draw | None = None
    change: int = 0
    labels: int = 1000
    validated: Draw | None = None

    def draw(self, seed: int) -> tuple[list[LabelledAnswer], dict[str, Validation]]:
        """Return the labelled answers, and the validation of their model."""
        random = np.random.default_rng(seed)
        checked = (self.validated or self.before)(random, self.validation)
        validation = summarize_validation(self._label(checked))
        early = self.before(random, self.change)
        late = (self.after or self.before)(random, self.labels - self.change)
        return self._label([*early, *late]), {"model": validation}

    def measure_delays(self, streams: int) -> Floats:
        """Return for each stream the labels from the change to the stop, or infinity."""
        return np.array([find_stop(*self.draw(seed)) for seed in range(streams)]) - self.change

    def _label(self, pairs: Iterable[tuple[Any, Any]]) -> list[LabelledAnswer]:
        answers = []
        for k, (answer, truth) in enumerate(pairs):
            names = tuple("abcdefgh"[: len(truth)]) if self.kind == "labels" else ()
            answers.append(LabelledAnswer(f"{k}", "model", k, self.kind, answer, truth, names))
        return answers


def is_failing(answers: list[LabelledAnswer], validations: dict[str, Validation]) -> bool:
    """Return whether a watch that looks at these answers stops their model."""
    return any(evidence.is_conclusive for evidence in weigh_evidence(answers, validations))


def find_stop(answers: list[LabelledAnswer], validations: dict[str, Validation]) -> float:
    """Return the number of labels at which a watch that looks after each label stops, or infinity.

    The wealth after each score shows where to look, which saves a thousand calls for each stream.
    """
    series = score_answers(answers)
    # An early look divides the wealth among fewer series, if some class has yet to occur.
    limit = -math.log(LEVEL * max(1, len(series)))
    complete = max((one.rows[0] for one in series.values()), default=0)
    looks = set()
    for evidence in weigh_evidence(answers, validations):
        rows = series[evidence.title].rows
        is_high = evidence.log_wealth >= np.where(rows < complete, limit, -math.log(LEVEL))
        looks.update((rows[is_high] + 1).tolist())
    stops = (end for end in sorted(looks) if is_failing(answers[:end], validations))
    return next(stops, math.inf)


RARE = (0.95, 0.05)
GOOD = Stream("class", classify((0.9, 0.9)), 100)
GUESS = classify((0.5, 0.5))
SCREENING = Stream("class", classify((0.9, 0.85), RARE), 200, validated=classify((0.9, 0.85)))
MISSING = classify((0.97, 0.3), RARE)
TUNED = TunedClassifier(0.8)  # an accuracy of 0.65 at the best threshold
LABELS = Stream("labels", rank((1.4, 1.4, 1.4), 0.2), 100)
DETECTOR = Stream("boxes", rank((1.4,)), 0)
REGRESSION = Stream("values", estimate(0.7), 100)
SEGMENTATION = Stream("masks", segment(0.7), 10)

HONEST = {
    **{
        f"accuracy {accuracy}, {patients} validation patients": Stream(
            "class", classify((accuracy, accuracy)), patients
        )
        for accuracy in (0.6, 0.65, 0.9)
        for patients in (0, 40, 1000)
    },
    **{
        f"accuracy {accuracy}, admitted on {patients} patients": Stream(
            "class", classify([accuracy] * 2), patients, validated=admit(classify([accuracy] * 2))
        )
        for accuracy in (0.6, 0.65)
        for patients in (10, 40)
    },
    "threshold tuned on 40 patients": Stream(
        "class", TUNED.answer, 40, validated=admit(TUNED.validate)
    ),
    "5 % ill": SCREENING,
    "5 % ill, also in validation": replace(SCREENING, validation=60, validated=None),
    "sensitivity 0.5": Stream("class", classify((0.95, 0.5)), 20),
    "five classes": Stream("class", classify((0.9, 0.8, 0.6, 0.5, 0.4)), 50),
    **{
        f"one weak class, {patients} validation patients": Stream(
            "class", classify((0.9, 0.9, 0.1)), patients
        )
        for patients in (20, 100, 300)
    },
    "regression with a small deviation": Stream("values", estimate(3, 3), 100),
    "validation lacks a class": Stream(
        "class", classify((0.8, 0.7, 0.6)), 30, validated=classify((0.8, 0.7, 0.6), (0.5, 0.5, 0))
    ),
    "labels": LABELS,
    "labels, two of them useless": Stream("labels", rank((2, 2, 0, 0), 0.3), 40),
    "detector": DETECTOR,
    "regression": REGRESSION,
    "weak regression": Stream("values", estimate(0.3), 0),
    "segmentation": SEGMENTATION,
    "weak segmentation": Stream("masks", segment(0.2), 0),
}
FAILING = {
    "always wrong": replace(GOOD, after=classify((0, 0))),
    "guesses": replace(GOOD, after=GUESS),
    "guesses from label 300": replace(GOOD, after=GUESS, change=300),
    "guesses from label 5,000": replace(GOOD, after=GUESS, change=5000, labels=6000),
    "0.65, guesses": Stream("class", classify((0.65, 0.65)), 100, GUESS),
    "guesses, no validation": replace(GOOD, after=GUESS, validation=0),
    "5 % ill, always healthy": replace(SCREENING, after=classify((1, 0), RARE)),
    "5 % ill, always healthy, no validation": Stream("class", classify((1, 0), RARE), 0),
    **{
        f"5 % ill, sensitivity 0.3 from label 300, {ill} ill validation patients": replace(
            SCREENING, after=MISSING, change=300, validation=2 * ill
        )
        for ill in (100, 50, 20, 10, 0)
    },
    "one of five classes": Stream(
        "class", classify([0.8] * 5), 100, classify((0.8, 0.8, 0.8, 0.8, 0.2)), 300
    ),
    "one of three labels": replace(LABELS, after=rank((1.4, 1.4, 0), 0.2), change=300),
    "detector guesses": replace(DETECTOR, after=rank((0,))),
    "detector guesses from label 300": replace(DETECTOR, after=rank((0,)), change=300),
    "regression gives the mean": replace(REGRESSION, after=estimate(0, 0), change=300),
    "regression has an offset": replace(REGRESSION, after=estimate(0.7, offset=1), change=300),
    "segmentation fails": replace(SEGMENTATION, after=segment(0.03), change=300),
    "segmentation, no validation": Stream("masks", segment(0.03), 0),
}

if __name__ == "__main__":
    for title, stream in (HONEST | FAILING).items():
        delays = stream.measure_delays(500)
        early = np.mean(delays <= 0)
        stopped = np.isfinite(delays).mean() - early
        print(f"{title}: {stopped:.1%} ({early:.1%} early), median {np.median(delays):.0f} labels")
