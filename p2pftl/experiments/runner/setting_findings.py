"""Run the checks of a run on a scenario whose data have not been read."""

from dataclasses import asdict

from p2pftl.core.events import RunPlanned
from p2pftl.core.findings import Finding
from p2pftl.reporting.results.checks import list_opening_findings
from p2pftl.reporting.results.run_state import RunState
from p2pftl.scenario.load import list_setting_findings
from p2pftl.scenario.robustness import describe_robustness
from p2pftl.scenario.schema import Scenario
from p2pftl.topology.graph import Topology


def assess_settings(scenario: Scenario, topology: Topology) -> list[Finding]:
    """Return those opening findings of a run that follow from its settings and its graph."""
    twins: dict[str, dict[str, str]] = {name: {} for name in topology.names}
    planned = RunPlanned(
        t=0.0,
        name=scenario.name,
        seed=scenario.seed,
        rounds=scenario.rounds,
        classes=(),
        synthetic=False,
        facts={"twins": twins, **describe_robustness(scenario, topology)},
        setting_findings=tuple(map(asdict, list_setting_findings(scenario))),
    )
    state = RunState()
    state.apply_event(planned)
    return list_opening_findings(state)
