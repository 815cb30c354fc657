"""Compare the answers that a site has sent with the labels that arrive later.

`pacs.e_process` has the test, and `stops.py` acts on its result.

The scores stay in the site's index, so they cost no privacy budget.

May import the same packages as `pacs`.
"""
