"""Keys, signatures and encryption of messages, and the update filter.

May import `protocol.transport` and the root modules.
"""
