"""Validate settings that depend on each other, one subject per file.

May import `scenario.schema`, `scenario.parsing` and the packages below `scenario`.
"""
