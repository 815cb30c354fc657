"""Key slices for labels of whole studies.

May import the rest of `gossip_lda`.
"""
