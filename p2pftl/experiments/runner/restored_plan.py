"""Rebuild the plan of a finished run, so that its images can be read again."""

from pathlib import Path

from p2pftl.core.plugins.trust import withhold_trust
from p2pftl.experiments.runner.checkpoints import check_same_data
from p2pftl.experiments.runner.run_folder import SCENARIO_FILE, SOURCE_FOLDER
from p2pftl.experiments.runner.run_pass import make_run_planned_event
from p2pftl.experiments.runner.source_task import SourceStage
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import Plan, build_plan_from_federation


def restore_plan(run: Path) -> Plan:
    """Return the plan of the run in a folder.

    Raises:
        P2pftlError: E503 if the run's data have changed, E139 if its code needs the user's consent
    """
    with withhold_trust():  # the folder may come from a stranger, like a model file
        federation = build_federation(load_scenario(run / SCENARIO_FILE))
        if source := federation.scenario.source:
            folder = Path(source.folder or run / SOURCE_FOLDER)
            federation = SourceStage.from_target(federation).load_target_federation(folder)
    plan = build_plan_from_federation(federation.prepare_data(lambda done, total: None))
    check_same_data(run, make_run_planned_event(plan))
    return plan
