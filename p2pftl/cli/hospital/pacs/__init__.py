"""Commands that manage a site's PACS connection, received studies and serving models.

May import the same packages as `cli`.
"""
