"""Check that a scenario's `algorithm` is well formed and fits the other settings.

These checks are not methods of `LocalAlgorithm`, so that a subclass cannot override them.
"""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Any

from p2pftl.core import codes
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.learning.algorithms.interfaces import HOOKS, LocalAlgorithm, SentValue

MISSPELLING_SIMILARITY = 0.87  # `after_train` reaches it, but not a helper such as `compute_norm`


def find_algorithm_conflicts(scenario: Any) -> Iterator[Conflict]:
    """Yield the conflicts between a scenario's local training algorithm and other settings.

    Mistakes in the algorithm's class are included. Without an algorithm, nothing is yielded.
    """
    algorithm = scenario.algorithm
    if algorithm is None:
        return
    name = get_policy_name(algorithm)
    for problem, fix in _find_definition_errors(algorithm):
        yield Conflict("algorithm", f"{name} {problem}", fix, codes.USER_CODE_FAILED)
    if scenario.knowledge:
        problem = f"{name} and {get_policy_name(scenario.knowledge)} both change local training"
        fix = "use a method without a knowledge policy, such as fedavg or gossip"
        yield Conflict("knowledge", problem, fix, cause="algorithm")
    if algorithm.uses_embeddings and scenario.task.is_detector:
        problem = f"{name} needs one embedding for each image, which a detector does not compute"
        yield Conflict("algorithm", problem)
    if not scenario.codec.exact and _sends_single_tensors(algorithm):
        problem = f"{name} sends values of any magnitude, which this codec would clip or round away"
        yield Conflict("codec", problem, "leave it out", cause="algorithm")
    if algorithm.sends and not scenario.aggregator.merges:
        problem = f"{name} needs merged updates, but this aggregator merges nothing"
        yield Conflict("aggregator", problem, "use weighted_mean", cause="algorithm")


def _sends_single_tensors(algorithm: LocalAlgorithm) -> bool:
    """Return whether an algorithm sends a tensor that is not shaped like the parameters.

    Such a value, for example a count, declares a shape of its own.
    """
    return _is_valid_declaration(algorithm.sends) and any(
        value.shape is not None for value in algorithm.sends.values()
    )


def _find_definition_errors(algorithm: LocalAlgorithm) -> Iterator[tuple[str, str]]:
    """Yield mistakes in a custom training algorithm's class, such as misspelt hook names.

    Each mistake is a pair of problem and fix.
    """
    unused = [hook for hook in HOOKS if not algorithm.overrides(hook)]
    for member in dir(algorithm):
        if member not in HOOKS and not member.startswith("_"):
            for hook in get_close_matches(member, unused, 1, MISSPELLING_SIMILARITY):
                yield f"defines {member}, which is not a hook", f"did you mean {hook}?"
    if len(unused) == len(HOOKS):
        yield "defines no hook", f"define one of {', '.join(HOOKS)}"
    if not _is_valid_declaration(algorithm.sends):
        fix = 'write sends = {"name": SentValue("what the value reveals")}. A shape is a tuple'
        yield "has an invalid `sends`", fix


def _is_valid_declaration(sends: object) -> bool:
    return isinstance(sends, Mapping) and all(
        str(key).isidentifier()
        and isinstance(value, SentValue)
        and value.description
        and (isinstance(value.shape, tuple | None) or callable(value.shape))
        for key, value in sends.items()
    )
