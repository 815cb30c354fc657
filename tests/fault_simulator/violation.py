"""The error that an invariant raises."""

from __future__ import annotations


class InvariantViolation(AssertionError):
    """Something happened that must not happen in any run."""
