"""Bring a parsed scenario to the current format, and point errors to their place in the file."""

from dataclasses import replace
from typing import NoReturn

from p2pftl.core import codes
from p2pftl.core.formats.scenarios import SCENARIO, find_scenario_number
from p2pftl.scenario.parsing.error_messages import make_scenario_error
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath


def convert_scenario(document: Document) -> Document:
    """Return a scenario, or some of its sections, in the current format.

    Raises:
        ScenarioError: E133 if it is written for a newer release, E109 if a removed key has a value
            that is no longer supported
    """

    def refuse(path: KeyPath, problem: str, fix: str, code: str = codes.UNKNOWN_KEY) -> NoReturn:
        raise make_scenario_error(code, path, problem, fix, document)

    found = find_scenario_number(document.value)
    if found > SCENARIO.number:
        problem = (
            f"the scenario needs a newer p2pftl; this release reads up to version {SCENARIO.number}"
        )
        refuse(("version",), problem, "upgrade p2pftl", codes.NEWER_FORMAT)
    return replace(document, value=SCENARIO.convert(document.value, found, "", refuse))
