"""Compare the answers that a site has sent with the labels that arrive later.

The scores stay in the site's index, so they cost no privacy budget.

May import the same packages as `pacs`.
"""
