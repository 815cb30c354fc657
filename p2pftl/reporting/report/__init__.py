"""Present results: HTML pages, charts, figures and terminal views.

May import `results` and the packages below it.
"""
