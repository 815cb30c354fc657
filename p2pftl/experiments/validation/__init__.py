"""External validation: evaluate a model file on labelled data.

May import `inference`, `runner` and the packages below them.
"""
