"""Shared helpers for the tests in tests/cli."""
