"""The node of a site: drive its twins by the wall clock, and record and show what happens.

May import `live.membership`, `live.network`, `runner` and the packages below it.
"""
