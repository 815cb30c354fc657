"""Fetch a cohort of studies from the hospital's archive (`p2pftl site pull`).

May import the same packages as `pacs`.
"""
