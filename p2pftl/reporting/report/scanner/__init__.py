"""The page of a scanner and the overview of several, for runs and for `p2pftl twin watch`.

May import `report.figures`, `report.page` and the packages below `report`.
"""
