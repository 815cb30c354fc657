"""The format of each stored file, and the steps that convert the older ones.

A reader passes what it has parsed through `StoredFormat.convert`, and so knows only the current
format. To change a format, append a step to it; see docs/reference/formats.md.

May import `errors` and `codes`.
"""
