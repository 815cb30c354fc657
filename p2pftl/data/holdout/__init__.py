"""Choose the patients that are held out for validation and test, in a simulation or at a site.

May import the modules of `data`, and the packages below it.
"""
