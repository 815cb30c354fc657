"""Carry encrypted messages and signed statuses between sites, over HTTPS with mutual TLS.

May import `hospital.membership`; knows nothing of models or data.
"""
