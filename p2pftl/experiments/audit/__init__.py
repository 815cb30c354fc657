"""Audit the privacy of a finished run with membership inference attacks.

May import `runner` and the packages below it.
"""
