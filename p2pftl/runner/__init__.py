"""Run one scenario: run folder, source task, checkpoints, signals and final models.

May import `report` and the packages below it.
"""
