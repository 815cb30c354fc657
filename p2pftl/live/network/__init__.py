"""Carry encrypted messages and signed statuses between sites, over HTTPS with mutual TLS.

May import `live.membership`; knows nothing of models or data.
"""
