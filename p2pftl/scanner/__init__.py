"""The device side of a digital twin: state, quality assurance and simulation.

May import `data` and the packages below it.
"""
