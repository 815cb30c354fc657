"""The path of an object from its C-STORE to the index of the site; `service` runs it.

May import what `pacs` may, but never torch.
"""
