"""Class statistics for linear discriminant analysis (LDA), and checks of received ones.

May import the modules of `learning`, but no task.
"""
