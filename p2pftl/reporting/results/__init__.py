"""Record the events of a run, and reduce them to its state, history and `summary.json`.

No HTML is produced here.

May import `simulation` and the packages below it.
"""
