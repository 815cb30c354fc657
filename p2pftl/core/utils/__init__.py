"""Small tools that know nothing of twins: files, random numbers, text and optional packages.

May import `errors` and `codes`.
"""
