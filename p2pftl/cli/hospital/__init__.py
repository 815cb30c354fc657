"""The commands of a real site: `site`, `federate`, `twin`, and `run` with a federation file.

May import the same packages as `cli`.
"""
