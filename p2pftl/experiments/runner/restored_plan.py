"""Rebuild the plan of a finished run, so that its images can be read again."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from p2pftl.core.plugins.trust import withhold_trust
from p2pftl.experiments.runner.checkpoints import check_same_data
from p2pftl.experiments.runner.run_folder import SCENARIO_FILE, SOURCE_FOLDER
from p2pftl.experiments.runner.run_pass import make_run_planned_event
from p2pftl.experiments.runner.source_task import SourceStage
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.yaml_text import read_document
from p2pftl.scenario.plan import Plan, build_plan_from_federation
from p2pftl.scenario.removed_keys import FINISHED_RUN_OVERRIDES
from p2pftl.scenario.schema import Scenario


def restore_plan(run: Path) -> Plan:
    """Return the plan of the run in a folder.

    Raises:
        P2pftlError: E503 if the run's data have changed, E139 if its code needs the user's consent
    """
    with withhold_trust():  # the folder may come from a stranger, like a model file
        federation = build_federation(_load_finished_scenario(run / SCENARIO_FILE))
        if source := federation.scenario.source:
            folder = Path(source.folder or run / SOURCE_FOLDER)
            federation = SourceStage.from_target(federation).load_target_federation(folder)
    plan = build_plan_from_federation(federation.prepare_data(lambda done, total: None))
    check_same_data(run, make_run_planned_event(plan))
    return plan


def _load_finished_scenario(file: Path) -> Scenario:
    scenario = load_scenario(file, FINISHED_RUN_OVERRIDES)
    # A run records every key. Without `rescan`, it is from a release that rescanned no images.
    recorded = read_document(file).value.get("twins", {})
    twins = {
        name: scanner if "rescan" in recorded[name] else replace(scanner, rescan=False)
        for name, scanner in scenario.twins.items()
    }
    return replace(scenario, twins=twins)
