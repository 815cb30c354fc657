"""The state that the report would have of a toy run."""

from p2pftl.core import events
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.reporting.results.run_state import RunState
from tests.support.toys import Outcome, Toy


def build_run_state(toy: Toy, outcome: Outcome) -> RunState:
    """Return the state after the events of `outcome`, with the facts that a plan would give."""
    state = RunState()
    for event in (_describe_plan(toy), *outcome.events):
        state.apply_event(event)
    return state


def _describe_plan(toy: Toy) -> events.RunPlanned:
    settings = toy.settings
    policies = {"pace": settings.pace, "partners": settings.partners}
    names = {interface: get_policy_name(policy) for interface, policy in policies.items()}
    if settings.exchange:
        names["exchange"] = get_policy_name(settings.exchange)
    facts = {
        "twins": {
            name: {"neighbours": toy.simulated_network.topology.neighbours(name)}
            for name in settings.everyone
        },
        "incidents": toy.simulated_network.timeline(),
        "policies": names,
        "robustness": {"tolerates": ["one attacker"] if settings.aggregator.is_robust else []},
    }
    if settings.cloud and toy.coordinator.is_asynchronous:
        buffer = toy.coordinator.count_buffered_uploads(len(settings.twins))
        facts["cloud"] = {"every": settings.cloud.every, "buffer": buffer}
    return events.RunPlanned(
        t=0, name="", seed=1, rounds=settings.rounds, classes=(), synthetic=True, facts=facts
    )
