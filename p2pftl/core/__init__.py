"""Events, errors, metrics, parameter vectors, plugins and utilities.

May import no other package.
"""
