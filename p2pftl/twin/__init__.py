"""The twin and the cloud as state machines, and the interfaces of their policies.

May import `learning` and the packages below it; loads without Ray, torch, rich and pydantic.
"""
