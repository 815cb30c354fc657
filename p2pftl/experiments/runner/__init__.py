"""Run one scenario: run folder, source task, checkpoints, signals and final models.

May import `reporting` and the packages below it.
"""
