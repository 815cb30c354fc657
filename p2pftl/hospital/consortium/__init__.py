"""A standing consortium: the same sites run one experiment after another, over the same links.

Each experiment is a federation of its own, with its own terms, consent and run folder.
May import the rest of `hospital`, which does not import it.
"""
