"""Fixtures: trained models, and a site's store."""

from tests.support.live.answering import desk, trained

__all__ = ["desk", "trained"]
