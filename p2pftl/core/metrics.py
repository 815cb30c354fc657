"""Declarations of the metrics that a task measures.

Summary, report, live view and comparison read them, and know no metric by name.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar

from p2pftl.core.plugins.requirements import Component

if TYPE_CHECKING:
    from p2pftl.core.intervals import Estimate, Interval

HEADLINE_SIZE = 3  # the leading metric and the two that are shown beside it
STANDARD_ERRORS = 1.96  # critical z value for significance at 5 %
_ROUNDING_ERROR = 1e-9  # a weighted mean of perfect scores can exceed 1
SITE_TEST_TITLES = {"own": "{} at own site", "left_out": "{} at a site left out"}
"""Titles of a metric that is measured on another test set than that of all sites, by test set."""


@dataclass(frozen=True)
class Metric:
    """Declaration of a metric.

    Attributes:
        title: display name, as written within a sentence. If empty, it is derived from `key`.
        higher_is_better: False for losses and errors
        is_share: whether the metric is a fraction from 0 to 1, shown as a percentage in sentences
        on_validation: whether it is also measured on validation images, so that `stop` can use it
        description: an explanation that adds to the title
        test: the test set, if it is not that of all sites: "own" patients of the twin's site, or
            patients of a site that is "left_out" of training
        chance: value of a model that has learnt nothing; None if that depends on the data
    """

    key: str
    title: str = ""
    higher_is_better: bool = True
    is_share: bool = True
    on_validation: bool = True
    description: str = ""
    test: str = ""
    chance: float | None = None

    def __post_init__(self) -> None:
        if not self.title:
            object.__setattr__(self, "title", self.key.replace("_", " "))

    @property
    def heading(self) -> str:
        """The title with a capital letter; "mAP" and "AUROC" stay as they are."""
        first = self.title.partition(" ")[0]
        return self.title if first != first.lower() else self.title[:1].upper() + self.title[1:]

    @property
    def tested_key(self) -> str:
        """The metric's key without its test-set prefix, such as "auroc" for "own_auroc"."""
        return self.key.removeprefix(f"{self.test}_") if self.test else self.key

    def infer_range(self, values: Iterable[float]) -> tuple[float, float]:
        """Return the minimum and maximum of the metric, at which its confidence intervals end.

        Fractions lie between 0 and 1, losses and errors are not negative, and R2 is at most 1.

        Args:
            values: measured values. If one is outside that range, the metric is unbounded:
                a custom metric has `is_share` by default, even if it can be negative.
        """
        lowest = 0.0 if self.is_share or not self.higher_is_better else -math.inf
        highest = 1.0 if self.is_share or self.tested_key == "r2" else math.inf
        if all(lowest - _ROUNDING_ERROR <= value <= highest + _ROUNDING_ERROR for value in values):
            return lowest, highest
        return -math.inf, math.inf

    def compute_interval(self, estimate: Estimate) -> Interval:
        """Return an estimate of this metric with its confidence limits, within its valid range."""
        return estimate.limit_to(self.infer_range([estimate.value])).interval

    def improvement(self, before: float, after: float) -> float:
        """Return by how much `after` is better than `before`, in units of the metric."""
        return after - before if self.higher_is_better else before - after

    def is_better(
        self, value: float | None, reference: float | None, min_delta: float = 0.0
    ) -> bool:
        """Check whether `value` is better than `reference` by more than `min_delta`.

        An undefined value is never better; any other is better than an undefined reference.
        """
        if value is None or not math.isfinite(value):
            return False
        return reference is None or self.improvement(reference, value) > min_delta

    def has_fallen(self, value: float, reference: float, tolerance: float) -> bool:
        """Check whether `value` is worse than `reference` by more than `tolerance`."""
        if self.higher_is_better:
            return value < reference - tolerance
        return value > reference + tolerance

    def is_significantly_worse(self, value: float, reference: float, images: int) -> bool:
        """Check whether `value` is worse than `reference` by more than their sampling error.

        Fractions get the two-proportion z-test, which is conservative for any mean of values from 0
        to 1. For a loss or error, the standard deviation per image is assumed to equal the mean.
        For other metrics the variance is unknown, so any difference counts.

        Args:
            images: number of images that each was measured on; 0 if unknown: any difference counts
        """
        mean = (value + reference) / 2
        variance = 0.0
        if self.is_share:
            variance = max(0.0, mean * (1 - mean))
        elif not self.higher_is_better:
            variance = mean * mean
        error = math.sqrt(2 * variance / images) if images else 0.0
        return self.has_fallen(value, reference, STANDARD_ERRORS * error)

    def replaces_best(self, value: float | None, peak: float | None, images: int) -> bool:
        """Return whether a newer model with validation score `value` replaces the best model.

        It does unless it is significantly worse than `peak`, the best score so far: on a few
        images, an untrained model reaches the best score by chance.
        """
        if value is None or not math.isfinite(value):
            return False
        return peak is None or not self.is_significantly_worse(value, peak, images)

    def best(self, values: Iterable[float]) -> float:
        """Return the best of `values`."""
        return max(values) if self.higher_is_better else min(values)

    def worst(self, values: Iterable[float]) -> float:
        """Return the worst of `values`."""
        return min(values) if self.higher_is_better else max(values)


UNKNOWN_METRIC = Metric("score")


@dataclass(frozen=True)
class MetricSet:
    """All metrics of a task.

    Attributes:
        metrics: the leading metric, then the two that are shown beside it, then the others, in the
            order of the columns of tables
    """

    metrics: tuple[Metric, ...] = ()

    def __iter__(self) -> Iterator[Metric]:
        return iter(self.metrics)

    def __contains__(self, key: object) -> bool:
        return key in self._by_key

    def __getitem__(self, key: str) -> Metric:
        """Return the metric `key`, or a default declaration if `key` is not declared."""
        return self._by_key.get(key) or Metric(key)

    @cached_property
    def _by_key(self) -> Mapping[str, Metric]:
        return {metric.key: metric for metric in self.metrics}

    @property
    def keys(self) -> tuple[str, ...]:
        """Keys of all metrics, in order."""
        return tuple(self._by_key)

    @property
    def leading(self) -> Metric:
        """The main metric of the task."""
        return self.metrics[0] if self.metrics else UNKNOWN_METRIC

    @property
    def headline(self) -> tuple[Metric, ...]:
        """The task's main metric, and up to two more that are displayed next to it."""
        return self.leading, *self.metrics[1:HEADLINE_SIZE]

    @property
    def leading_on_all_tests(self) -> tuple[Metric, ...]:
        """The main metric and its variants on the other test sets."""
        key = self.leading.tested_key
        return tuple(metric for metric in self.metrics if metric.tested_key == key)

    def extend(self, more: Iterable[Metric]) -> MetricSet:
        """Return a new set with `more` metrics at the end."""
        return replace(self, metrics=(*self.metrics, *more))

    def add_site_tests(self, tests: Sequence[str], lead: str) -> MetricSet:
        """Return a copy that also declares the main metric on site-specific test sets.

        Args:
            tests: keys of SITE_TEST_TITLES
            lead: the test set whose metric becomes the main one. If it is not in `tests`, the main
                metric stays that on all sites.
        """
        if not self.metrics:
            return self
        first, *others = self.metrics
        added = [
            replace(
                first,
                key=f"{test}_{first.key}",
                title=SITE_TEST_TITLES[test].format(first.title),
                on_validation=False,
                test=test,
            )
            for test in tests
        ]
        if lead in tests:  # "accuracy" alone would be taken for the leading one
            first = replace(first, title=f"{first.title} on patients of all sites")
        figures = sorted([first, *added], key=lambda metric: metric.test != lead)
        return replace(self, metrics=(*figures, *others))

    def add_undeclared(self, scores: Mapping[str, Any]) -> MetricSet:
        """Return this set of metrics, extended by any other numeric metrics found in `scores`.

        So metrics that a task does not declare still appear in summary and report.
        """
        if self._by_key.keys() >= scores.keys():
            return self
        more = [
            Metric(key)
            for key, value in scores.items()
            if key not in self and isinstance(value, int | float) and not isinstance(value, bool)
        ]
        return self.extend(more) if more else self

    def to_list(self) -> list[dict[str, Any]]:
        """Convert to plain data, for events and summary.json."""
        return [asdict(metric) | {"leads": metric is self.leading} for metric in self.metrics]

    @classmethod
    def from_list(cls, declared: Iterable[Mapping[str, Any]]) -> MetricSet:
        """Convert from the plain data of `to_list`; unknown fields are ignored."""
        names = {field.name for field in fields(Metric)}
        return cls(
            tuple(
                Metric(**{key: value for key, value in metric.items() if key in names})
                for metric in declared
            )
        )


class ImageMetric(Component, ABC):
    """Base class of additional metrics, which compare predictions with the ground truth.

    Entry-point group: `p2pftl.metric`.

    Attributes:
        higher_is_better: False for errors
        for_classifiers: whether the metric accepts only the predictions of classifiers

    Examples:
        >>> from dataclasses import dataclass
        >>> import numpy as np
        >>> from p2pftl.policies import ImageMetric
        >>> @dataclass(frozen=True)
        ... class BrierScore(ImageMetric):
        ...     title = "Brier score"
        ...     higher_is_better = False
        ...     def compute(self, labels, probabilities):
        ...         one_hot = np.eye(probabilities.shape[1])[labels]
        ...         return float(((probabilities - one_hot) ** 2).sum(axis=1).mean())
        >>> BrierScore().compute(np.array([0, 1]), np.array([[1.0, 0.0], [0.5, 0.5]]))
        0.25
    """

    higher_is_better: ClassVar[bool] = True
    for_classifiers: ClassVar[bool] = True

    @property
    @abstractmethod
    def title(self) -> str:
        """The metric's display name, as written within a sentence."""
        ...

    @abstractmethod
    def compute(self, labels: Any, probabilities: Any) -> float | None:
        """Compute the metric, None if it is undefined for these images.

        Args:
            labels: the ground truth. For a classifier, the class of each image, int64 [N], N >= 1.
            probabilities: the predictions. For a classifier, the class probabilities, float64 [N,
                classes], whose rows sum to 1.
        """
        ...


def metric(function: Callable[[Any, Any], float | None]) -> type[ImageMetric]:
    """Turn a function into a metric that a scenario can name: `metrics: ["my_file:my_function"]`.

    Args:
        function: called with the ground truth and the predictions, see `ImageMetric.compute`
    """
    name = function.__name__
    members = {
        "__module__": function.__module__ or "__main__",  # code run by exec may have none
        "__doc__": function.__doc__,
        "for_classifiers": False,
        "title": name.replace("_", " "),
        "compute": staticmethod(function),
    }
    return dataclass(frozen=True)(type(name, (ImageMetric,), members))


def compute_metrics(
    metrics: Mapping[str, ImageMetric], truth: Any, predictions: Any
) -> dict[str, float | None]:
    """Compute each of `metrics`, with None for results that are undefined or not finite."""
    values = {key: metric.compute(truth, predictions) for key, metric in metrics.items()}
    return {
        key: round(float(value), 7) if value is not None and math.isfinite(value) else None
        for key, value in values.items()
    }


def count_scored_images(scores: Mapping[str, Any], default: int) -> int:
    """Return the number of images in the confusion matrix of `scores`, or `default` if absent."""
    return sum(map(sum, scores.get("confusion") or ())) or default
