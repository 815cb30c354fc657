"""Multi-label classification, also with labels that some sites lack.

May import the shared modules of `tasks` and the packages below it.
"""
