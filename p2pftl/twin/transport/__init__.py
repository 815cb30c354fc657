"""The message format, and the checks that a received message must pass.

May import `protocol.interfaces` and the root modules.
"""
