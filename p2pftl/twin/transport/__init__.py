"""The message format, and the checks that a received message must pass.

May import `twin.interfaces` and `core`.
"""
