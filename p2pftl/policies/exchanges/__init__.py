"""Exchange protocols that carry values beyond a twin's direct neighbours.

May import `twin` and the packages below it.
"""
