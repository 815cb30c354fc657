"""Scripted Byzantine attacks: model poisoning, data poisoning and protocol attacks.

May import `strategies` and the packages below it.
"""
