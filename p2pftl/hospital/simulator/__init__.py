"""Fit the simulated scanner to a real one, and write example data for scanner monitoring.

May import `hospital.monitor`, `hospital.readers`, `scanner` and the packages below it.
"""
