"""Class statistics with differential privacy: clipping, noise, checks and the public head.

May import the estimator of `gossip_lda` and the modules below it, but no twin.
"""
