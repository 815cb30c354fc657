"""The learner that scores a twin's network with the user's function `evaluate`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.params import Vector
from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.cohort import Cohort
from p2pftl.data.datasets.cohort import DatasetCohort
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.learning.result_cache import ResultCache, hash_model
from p2pftl.learning.tasks.learner import Learner
from p2pftl.learning.user_loop import evaluate_with_function, list_evaluation_sets


@dataclass(frozen=True)
class CustomLearner(Learner):
    """Trains with `training_config.function`, and scores with `evaluate`.

    Attributes:
        monitored: names of the numbers that `evaluate` returns
        results: the test results that twins with identical models share
    """

    model: FlatModule
    evaluate: UserFunction
    monitored: tuple[str, ...]
    results: ResultCache

    def score(self, vector: Vector, split: str, data: CurrentData, round: int) -> Mapping[str, Any]:
        """Return the numbers of `evaluate`, averaged over the sites; empty without data.

        A site is weighted by its items, and is left out of a number for which it gives None.

        Raises:
            ScenarioError: E140 if the function fails, or returns other than the monitored numbers
        """
        cohort = self.cohort(split, data)
        if not len(cohort) or (split == "own_test" and _is_part_of_common_test_set(cohort)):
            return {}
        # A mean over batches depends on their size, which twins can choose differently.
        kind = "scores", self.training_config.batch
        compute = partial(self._score, vector, cohort, None if split == "validation" else kind)
        return self.results.test_once(kind, vector, cohort, compute)

    def _score(self, vector: Vector, cohort: Cohort, kind: object) -> dict[str, float | None]:
        """Return the mean scores of a cohort's sites.

        Args:
            kind: key under which each site's scores are kept in `results`, or None. The test sets
                overlap, as each site's own is a part of the common one.
        """
        sites = [*list_evaluation_sets(self.model, cohort, self.training_config.batch)]
        model_key = kind and (kind, hash_model(vector))
        keys = [(model_key, items.key) if kind and items.key else None for items in sites]
        scores: list[Any] = [self.results.get(key) if key else None for key in keys]
        missing = [number for number, known in enumerate(scores) if known is None]
        function = self.evaluate.import_function()
        computed = evaluate_with_function(
            lambda network, loader: self._read_scores(function(network, loader)),
            self.model,
            vector,
            cohort,
            [sites[number] for number in missing],
        )
        for number, new in zip(missing, computed, strict=True):
            scores[number] = new
            if keys[number]:
                self.results.put(keys[number], new)
        counted = [(one, len(items.dataset)) for one, items in zip(scores, sites, strict=True)]
        return {
            key: _average([(one[key], items) for one, items in counted]) for key in self.monitored
        }

    def _read_scores(self, scores: object) -> dict[str, float | None]:
        fix = "return a dictionary with one number for each name in monitor, such as {'dice': 0.8}"
        if not isinstance(scores, Mapping):
            problem = f"the function returns a {type(scores).__name__}"
        elif scores.keys() != {*self.monitored}:
            found = join_names(map(str, scores)) or "nothing"
            problem = f"the function returns {found}, but monitor has {join_names(self.monitored)}"
            fix = "list each returned number in monitor, with max or min"
        else:
            try:
                return {key: _convert_to_number(scores[key]) for key in self.monitored}
            except TypeError, ValueError, RuntimeError:
                problem = "the function returns a value that is not a single number"
        raise ScenarioError(codes.USER_CODE_FAILED, problem, where="task.evaluate", fix=fix)


def _is_part_of_common_test_set(cohort: Cohort) -> bool:
    """Return whether the items are from a test set that was given as a whole, for all sites."""
    sources = cohort.sources if isinstance(cohort, DatasetCohort) else ()
    return any(source.argument == "test" and not source.site for source in sources)


def _average(sites: Sequence[tuple[float | None, int]]) -> float | None:
    known = [(value, items) for value, items in sites if value is not None]
    total = sum(items for _, items in known)
    return sum(value * (items / total) for value, items in known) if known else None


def _convert_to_number(value: Any) -> float | None:
    return None if value is None else float(value.item() if hasattr(value, "item") else value)
