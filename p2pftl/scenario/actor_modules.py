"""List the modules that a scenario's actors will import, so that they are imported only once."""

from dataclasses import fields

from p2pftl.scenario.schema import Scenario


def list_actor_modules(scenario: Scenario) -> list[str]:
    """List the modules of a scenario's built-in policies, and those that they import on first use.

    A policy names the latter in its attribute `lazy_imports`. A missing name costs only time. A
    user's code is never listed, because it may draw a secret or open a file when it is imported.
    """
    policies = [getattr(scenario, item.name) for item in fields(scenario)]
    modules = []
    for policy in (*policies, scenario.data.source):
        module = type(policy).__module__
        if module.startswith("p2pftl."):
            modules += [module, *getattr(policy, "lazy_imports", ())]
    return list(dict.fromkeys(modules))
