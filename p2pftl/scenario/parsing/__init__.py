"""Parse YAML into dataclasses, apply overrides, and locate errors by file and line.

May import pydantic and `core`.
"""
