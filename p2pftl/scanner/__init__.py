"""The device side of a digital twin: state, quality assurance, monitoring and simulation.

May import `synthetic` and the packages below it.
"""
