"""Turn a YAML file into a validated scenario, and a scenario into the plan of a run.

May import pydantic, `policies` and the packages below it.
"""
