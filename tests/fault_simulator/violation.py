"""The error that an invariant raises."""


class InvariantViolation(AssertionError):
    """Something happened that must not happen in any run."""
