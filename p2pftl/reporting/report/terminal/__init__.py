"""Terminal output: the live view, plain log lines and the plan.

May import rich, `results` and the packages below it.
"""
