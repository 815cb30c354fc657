"""Measure the success of membership inference, and derive a lower bound on epsilon.

Under (epsilon, delta) differential privacy, the true and false positive rates of every attack
satisfy TPR <= exp(epsilon) FPR + delta. An attack with a TPR of 0.4 at an FPR of 0.1 therefore
shows that epsilon is at least ln 4 = 1.39, if delta is negligible. Measured rates are uncertain, so
`bound_epsilon` uses their confidence limits. A low bound does not prove privacy, because a stronger
attack may exist.

Reference: Jagielski et al. 2020, "Auditing Differentially Private Machine Learning",
https://arxiv.org/abs/2006.07709
"""

from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.stats import beta, binom, mannwhitneyu

from p2pftl.core.intervals import compute_auroc
from p2pftl.core.utils.rng import make_generator

Scores = npt.NDArray[np.float64]
"""One score per patient. A higher score suggests that the model was trained on the patient."""

FALSE_POSITIVE_RATE = 0.01
RESAMPLES = 1000
THRESHOLDS = np.array([0.02, 0.05, 0.1, 0.2, 0.5, 0.8, 0.9, 0.95, 0.98])
"""Score quantiles at which epsilon is bounded, fixed in advance to avoid selection bias."""
MIN_GAP = 0.1  # in standard deviations


class AttackScores(NamedTuple):
    """Membership inference scores on a common scale, with each patient's true membership."""

    scores: Scores
    is_member: npt.NDArray[np.bool_]

    @classmethod
    def join(cls, members: Scores, others: Scores) -> AttackScores:
        """Combine the attack scores of training patients and of held-out patients."""
        scores = np.concatenate((members, others))
        return cls(scores, np.arange(len(scores)) < len(members))


def convert_to_quantiles(scores: Scores, generator: np.random.Generator) -> Scores:
    """Convert scores to ranks from 0 to 1, so that different models' scores can be pooled.

    Ties are broken at random, because many losses are exactly 0 and no threshold separates them.
    """
    ranks = np.lexsort((generator.random(len(scores)), scores)).argsort()
    return (ranks + generator.random(len(scores))) / len(scores)


def compute_likelihood_ratios(
    target: Scores, shadows: Scores, inside: npt.NDArray[np.bool_]
) -> Scores:
    """Return the log-likelihood ratio of member against non-member (LiRA, Carlini et al. 2022).

    Both distributions are normal, with one variance for all patients, as the paper advises for few
    shadow models. The gap between a patient's two means is shrunk towards the mean gap, by as much
    as it is noise (empirical Bayes), and kept above 0: training does not make a fit worse.

    Args:
        target: confidence of the attacked model, [patients]
        shadows: confidences of the shadow models, [models, patients]
        inside: whether a shadow model was trained on a patient, bool [models, patients]; true for
            half of the models, at least two
    """
    models = len(shadows)
    mean_in = shadows.mean(0, where=inside)
    mean_out = shadows.mean(0, where=~inside)
    residuals = shadows - np.where(inside, mean_in, mean_out)
    variance = max(float((residuals**2).sum(0).mean()) / (models - 2), 1e-12)
    gaps = mean_in - mean_out
    # The sampling variance of a gap between two means of models / 2 values is 4 * variance /
    # models.
    trust = max(0.0, 1 - 4 * variance / models / max(float(gaps.var()), 1e-12))
    gaps = np.maximum(gaps.mean() + trust * (gaps - gaps.mean()), MIN_GAP * variance**0.5)
    return np.asarray(gaps * (target - (mean_in + mean_out) / 2) / variance)


def compute_true_positive_rate(members: Scores, others: Scores) -> float:
    """Return the true positive rate at a false positive rate of at most 1 %."""
    threshold = np.sort(others)[-1 - int(FALSE_POSITIVE_RATE * len(others))]
    return float((members > threshold).mean())


def bound_true_positive_rate(members: Scores, others: Scores) -> list[float]:
    """Return a 95 % interval for the true positive rate at a false positive rate of 1 %.

    The true threshold lies between two order statistics of the non-members' scores, and the rate
    has a Clopper-Pearson limit at each. The 5 % error probability is split among these four limits.
    A bootstrap is unsuitable: it never draws a score above the maximum, so with few non-members its
    interval would show a leak where there is none.
    """
    level = 0.05 / 4
    count = len(members)
    fewest, most = binom.ppf([level, 1 - level], len(others), FALSE_POSITIVE_RATE).astype(int)
    descending = np.concatenate(([np.inf], np.sort(others)[::-1], [-np.inf]))
    low, high = (int((members > descending[rank]).sum()) for rank in (fewest, most + 1))
    return [
        float(beta.ppf(level, low, count - low + 1)) if low else 0.0,
        float(beta.ppf(1 - level, high + 1, count - high)) if high < count else 1.0,
    ]


def compute_chance_rate(others: int) -> float:
    """Return the true positive rate that an attacker would reach by guessing at random.

    `others` is the number of non-members.

    This is the chance level of `compute_true_positive_rate`. It exceeds 1 % in small samples.
    """
    return (int(FALSE_POSITIVE_RATE * others) + 1) / (others + 1)


def bound_epsilon(members: Scores, others: Scores, delta: float, risk: float) -> float:
    """Return an empirical lower bound on epsilon, from TPR <= exp(epsilon) FPR + delta.

    The rates are replaced by Clopper-Pearson limits (Jagielski et al. 2020), with Bonferroni's
    correction over `THRESHOLDS`. Patients count as independent trials.

    Args:
        others: score quantiles of the non-members
        risk: probability that the bound is too high
    """
    level = risk / (2 * len(THRESHOLDS))

    def lower_confidence_bound(successes: npt.NDArray[np.bool_]) -> Scores:
        count = successes.sum(0)
        trials = len(successes)
        limits = beta.ppf(level, np.maximum(count, 1), trials - count + 1)
        return np.asarray(np.where(count, limits, 0.0))

    true_positive = lower_confidence_bound(members[:, None] > THRESHOLDS)
    true_negative = lower_confidence_bound(others[:, None] <= THRESHOLDS)
    ratios = (
        (true_positive - delta) / (1 - true_negative),
        (true_negative - delta) / (1 - true_positive),
    )
    return float(np.log(max(1.0, np.max(ratios))))


def compute_attack_metrics(
    members: Scores, others: Scores, delta: float, risk: float
) -> dict[str, Any]:
    """Return the AUC, true positive rate and epsilon bound of one attack.

    For the arguments see `bound_epsilon`.

    The AUC has a 95 % bootstrap interval over patients; `beats_guessing` is a one-sided
    Mann-Whitney test at the level `risk`.
    """
    generator = make_generator(0, "audit", "bootstrap")
    resampled = [
        compute_auroc(
            generator.choice(members, len(members)), generator.choice(others, len(others))
        )
        for _ in range(RESAMPLES)
    ]
    figures: dict[str, Any] = {
        "auc": round(compute_auroc(members, others), 4),
        "auc_interval": np.quantile(resampled, [0.025, 0.975]).round(4).tolist(),
        "tpr": round(compute_true_positive_rate(members, others), 4),
        "tpr_interval": np.round(bound_true_positive_rate(members, others), 4).tolist(),
        "chance_tpr": round(compute_chance_rate(len(others)), 4),
    }
    figures["epsilon_bound"] = round(bound_epsilon(members, others, delta, risk), 3)
    # Use a rank test for significance: with few patients the bootstrap interval is too narrow.
    test = mannwhitneyu(members, others, alternative="greater")
    return {**figures, "beats_guessing": bool(test.pvalue < risk)}
