"""Fetch a cohort from the hospital's archive into the intake: `p2pftl site pull`.

May import what `pacs` may.
"""
