"""Exchanges that carry values beyond a twin's neighbours, one in each file.

May import `twin` and the packages below it.
"""
