"""Shared helpers for the tests in tests/hospital."""
