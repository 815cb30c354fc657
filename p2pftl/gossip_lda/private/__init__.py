"""Class statistics with differential privacy: clipping, noise, checks and the public head.

Each module extends the module of the same name in `gossip_lda`. `evaluation` measures the public
model's AUROC. May import the rest of `gossip_lda`, of which only `policy` imports this package.
"""
