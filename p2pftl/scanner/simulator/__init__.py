"""Simulate a scanner day by day: wear, drift, faults, service and what-if predictions.

May import `scanner.qa`, `scanner.state` and the packages below `scanner`.
"""
