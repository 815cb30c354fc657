"""Starter scenarios that `p2pftl new` writes.

May import `scenario.schema` and the packages below `scenario`.
"""
