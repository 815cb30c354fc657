"""A general ridge solver: sums over images, their closed-form head and its held-out scores.

May import the modules of `learning`, but no task.
"""
