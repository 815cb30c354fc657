"""Test whether a model's answers have fallen below its validation score, after every label.

An ordinary test that is repeated after each label stops every good model sooner or later. An
*e-process* does not. It is the wealth of a gambler who bets against the model, in a game that is
fair if the model is as good as expected. By Ville's inequality, a wealth of at most 1 then ever
reaches 1 / `LEVEL` with a probability of at most `LEVEL`.

Each series of scores (see `answer_scores`) is tested against its *expected score* m. A bet that the
mean has fallen to q multiplies the stake by x q / m + (1 - x) (1 - q) / (1 - m) for each score x.
The wealth is divided among the series, the sizes of `FALLS`, and the times at which a fall could
begin. A long good record therefore cannot hide a recent failure.

The expected score is the validation score. Few validation patients can flatter a model, so m is at
most the estimate from the validation and all earlier scores together, by Laplace's rule of
succession. Without validation patients, m follows the earlier scores alone. It never sinks below a
level that those scores have proven, or below `ScoreSeries.least`, unless validation has shown that
the model is weaker, or that a class may be.

The bound holds exactly for a model whose true mean is never below m. An estimated m can be too
high, so the tests measure the share of false stops with few validation patients too.

For example, with m = 0.85 the bet on q = 0.3 multiplies its stake by 4.7 for each missed patient,
and by 0.35 for each recognised one.

References:

- Ville's inequality and e-processes: Ramdas, Grünwald, Vovk and Shafer 2023, section 2,
  https://doi.org/10.1214/23-STS894
- Bets on a bounded mean: Waudby-Smith and Ramdas 2024, https://doi.org/10.1093/jrsssb/qkad009
- One bet for each possible start: Shin, Ramdas and Rinaldo 2024,
  https://doi.org/10.51387/23-NEJSDS51
- Confidence limit: Wilson 1927, https://doi.org/10.1080/01621459.1927.10502953
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from p2pftl.core.intervals import compute_wilson_limits
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital.pacs.answer_scores import (
    LEAST_OF_CLASS,
    LabelledAnswer,
    ScoreSeries,
    keep_newest_per_patient,
    score_answers,
)
from p2pftl.reporting.results.chance import LEVEL, Floats

FALLS = np.array([0.85, 0.6, 0.35])
"""The fractions of the expected score to which the bets assume that the mean has fallen."""
STAKES = np.array([0.1, 0.2, 0.7])
"""The share of the wealth for each fall. A flattering validation score looks like a small fall."""
MAX_EXPECTED = 0.9  # so that a few wrong labels do not stop a nearly perfect model
WEAK_VALIDATION = 0.5  # a class with a true recall of 0.1 rarely reaches this by luck
STANDARD_ERRORS = 3  # below the mean of the earlier scores, for a level to count as proven
MEDIAN_START = 500  # half of the wealth is staked on a fall within this many patients

Validation = Mapping[str, Sequence[float]]
"""The sum and the number of a model's validation scores, by the title of their series."""


@dataclass(frozen=True)
class Evidence:
    """The evidence that one series of scores has fallen.

    Attributes:
        title: of the series
        log_wealth: natural logarithm of the series' e-process after each score, [scores]
        answers: the answers that were scored since the most likely start of the fall
        shortfalls: the expected minus the actual score of each of those answers
        description: the actual and the expected score since that start
    """

    title: str
    log_wealth: Floats
    answers: Sequence[LabelledAnswer]
    shortfalls: Floats
    description: str

    @property
    def is_conclusive(self) -> bool:
        """Whether the fall is significant now. A model that has recovered is not stopped."""
        return bool(self.log_wealth[-1] >= -math.log(LEVEL))

    @property
    def contradicted(self) -> list[LabelledAnswer]:
        """The `answers` that scored less than expected."""
        return [one for one, gap in zip(self.answers, self.shortfalls, strict=True) if gap > 0]

    def clears(self, model: str) -> bool:
        """Return whether a model gave some of the `answers`, and scored as expected on them."""
        own = self.shortfalls[[one.model == model for one in self.answers]]
        return bool(len(own) and own.sum() <= 0)


def summarize_validation(answers: Sequence[LabelledAnswer]) -> Validation:
    """Score a model's answers for its validation patients, in the same way as later answers."""
    answers = keep_newest_per_patient(answers)
    # Patients who are sorted by class would make pairs of only some classes.
    shuffled = [answers[row] for row in np.random.default_rng(0).permutation(len(answers))]
    found = score_answers(shuffled)
    return {title: (float(one.values.sum()), len(one.values)) for title, one in found.items()}


def weigh_evidence(
    answers: Sequence[LabelledAnswer], validations: Mapping[str, Validation]
) -> list[Evidence]:
    """Return the evidence of each series of scores, the strongest first.

    Args:
        answers: of one model, or of models that followed each other; oldest first
        validations: by model. Each answer is held to the validation of the model that gave it.
    """
    answers = keep_newest_per_patient(answers)
    all_series = score_answers(answers)
    found = []
    for title, series in all_series.items():
        scored = [answers[row] for row in series.rows]
        known = [validations.get(one.model, {}).get(title, (0, 0)) for one in scored]
        expected = _expect_scores(series, np.array(known))
        log_wealth, start = _bet_on_fall(series, expected)
        values = series.values[start:]
        count = format_count(len(values), series.unit)
        description = (
            f"{title} is {values.mean():.2f} for the last {count}, where"
            f" {expected[start:].mean():.2f} is expected"
        )
        log_wealth -= math.log(len(all_series))
        shortfalls = expected[start:] - values
        found.append(Evidence(title, log_wealth, scored[start:], shortfalls, description))
    return sorted(found, key=lambda evidence: -evidence.log_wealth[-1])


def _expect_scores(series: ScoreSeries, validation: Floats) -> Floats:
    """Return the expected value of each score, which depends only on the scores before it.

    Args:
        validation: sum and number of the validation scores of each score's model, [scores, 2]
    """
    sums, counts = validation.T * series.validation_weight
    # One more success keeps a few unlucky validation patients from excusing any failure.
    ceiling = (sums + 1) / (counts + 1)
    # A class that was weak in validation may truly lie below the floor, so it gets none.
    is_weak = (series.least == LEAST_OF_CLASS) & (sums < WEAK_VALIDATION * counts)
    least = np.where(is_weak, 0.0, series.least)
    sums = sums + np.cumsum(series.values) - series.values
    counts = counts + np.arange(len(counts))
    # The estimate sinks after a fall, but a level that was once proven stays expected.
    proven = np.maximum.accumulate(compute_wilson_limits(sums, counts, STANDARD_ERRORS)[0])
    estimate = np.maximum((sums + 1) / (counts + 2), proven)
    return np.asarray(np.minimum(estimate.clip(least, MAX_EXPECTED), ceiling))


def _bet_on_fall(series: ScoreSeries, expected: Floats) -> tuple[Floats, int]:
    """Return the log wealth after each score, and the start of the most successful bet."""
    falls = FALLS[:, None]
    gain_if_wrong = (1 - falls * expected) / (1 - expected)
    log_factors = np.log(series.values * falls + (1 - series.values) * gain_if_wrong)
    growth = np.cumsum(log_factors, 1)
    # The stakes add up to less than 1, however long the series. A score in a rare class gets the
    # stakes of all patients since the previous one.
    unstaked = MEDIAN_START / (MEDIAN_START + np.append(0, series.rows + 1))
    log_stakes = np.log(np.outer(STAKES, -np.diff(unstaked))) - (growth - log_factors)
    log_wealth = np.logaddexp.reduce(growth + np.logaddexp.accumulate(log_stakes, 1))
    return np.asarray(log_wealth), int((growth[:, -1:] + log_stakes).max(0).argmax())
