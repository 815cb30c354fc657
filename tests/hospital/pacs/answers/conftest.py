"""Fixtures: trained models, and a site's store."""

from tests.support.hospital.answering import logged_store, trained

__all__ = ["logged_store", "trained"]
