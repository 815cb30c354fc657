"""Keys, signatures and encryption of messages, and the update filter.

May import `twin.transport` and `core`.
"""
