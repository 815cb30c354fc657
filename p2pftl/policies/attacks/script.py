"""Check and describe the scripted attacks of a scenario."""

from collections.abc import Iterator, Sequence
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.events.facts import StoredPlanInfo
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.data.sources.domains import Domains
from p2pftl.learning.tasks.interfaces import join_names
from p2pftl.policies.attacks.interfaces import list_attackers, list_triggers


def find_attack_conflicts(scenario: Any, twins: Sequence[str]) -> Iterator[Conflict]:
    """Yield the configuration errors in a scenario's attacks, given the names of its twins."""
    has_classes = scenario.task.is_classifier and not isinstance(scenario.data.source, Domains)
    for index, scripted in enumerate(scenario.attacks):
        for place, name in enumerate(scripted.twins):
            if name in scripted.twins[:place]:
                path = ("attacks", index, "twins", place)
                problem = f"{name} is listed twice"
                yield Conflict(path, problem, "list each twin once", codes.UNKNOWN_TWIN)
        if scripted.attack.needs_classes and not has_classes:
            name = get_policy_name(scripted.attack)
            problem = f"the attack {name} requires class labels that all twins have in common"
            fix = "use an attack on the model, such as sign_flip"
            yield Conflict(("attacks", index, "use"), problem, fix, codes.ATTACK_NEEDS_CLASSES)
    if scenario.attacks and list_attackers(scenario.attacks) >= set(twins):
        fix = "leave at least one twin honest"
        yield Conflict("attacks", "all twins are attackers", fix, codes.NO_HONEST_TWIN)
    if len(set(list_triggers(scenario.attacks))) > 1:
        problem = "the attacks plant different backdoors, but a run can measure only one"
        fix = "give all backdoors the same settings, or use a separate run for each"
        yield Conflict("attacks", problem, fix, codes.MULTIPLE_BACKDOORS)


def check_backdoor_target(scenario: Any, classes: Sequence[str]) -> None:
    """Check that a backdoor aims at one of the `classes` of the data.

    Raises:
        ScenarioError: E161 if the target index is out of range
    """
    for trigger in list_triggers(scenario.attacks):
        if (target := trigger.target) >= len(classes):
            allowed = ", ".join(f"{number} ({name})" for number, name in enumerate(classes))
            problem = f"attacks: target = {target}: the data have no such class"
            raise ScenarioError(codes.ATTACK_NEEDS_CLASSES, problem, fix=f"allowed: {allowed}")


def describe_attacks(scenario: Any) -> StoredPlanInfo:
    """Describe the attacks for the run's plan. The result is empty without attacks.

    The key `attacks` maps each attacker to the names of its attacks. The key `attack_script` has
    one sentence per attack.
    """
    names: dict[str, dict[str, None]] = {
        twin: {} for twin in sorted(list_attackers(scenario.attacks))
    }
    script = []
    for scripted in scenario.attacks:
        name = get_policy_name(scripted.attack)
        for twin in scripted.twins:
            names[twin][name] = None
        settings = ", ".join(f"{key} {value}" for key, value in vars(scripted.attack).items())
        verb = "attacks" if len(scripted.twins) == 1 else "attack"
        sentence = f"{join_names(scripted.twins)} {verb} with {name}"
        if settings:
            sentence += f" ({settings})"
        if scripted.at:
            sentence += f" from {scripted.at:g} s"
        if scripted.until:
            sentence += f" until {scripted.until:g} s"
        script.append(sentence)
    attacks = {twin: list(used) for twin, used in names.items()}
    return {"attacks": attacks, "attack_script": script} if script else {}
