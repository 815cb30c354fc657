"""Simulate the twins and the cloud in virtual time, in this process or in Ray actors.

May import `scenario` and the packages below it; only `simulation.ray` imports Ray.
"""
