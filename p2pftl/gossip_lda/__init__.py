"""The method `gossip_lda`.

May import `policies` and the packages below it.
"""
