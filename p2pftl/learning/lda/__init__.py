"""The closed-form head: sums over images, their ridge solution, peer weights and checks.

May import the modules of `learning`, but no task.
"""
