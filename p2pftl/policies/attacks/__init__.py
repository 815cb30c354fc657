"""Scripted Byzantine attacks: model poisoning, data poisoning and protocol attacks.

May import the other policies and the packages below them.
"""
