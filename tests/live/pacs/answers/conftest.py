"""Fixtures: trained models, and a site's store."""

from tests.live.pacs.answering import desk, trained

__all__ = ["desk", "trained"]
