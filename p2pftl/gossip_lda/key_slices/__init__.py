"""Fit the head to the most suspicious (key) slices of a study, if that beats the study's mean.

The `selector` is the head that finds the key slices, and `statistics` sums them into a second
record. The calibration records hold the held-out losses under both records, from which all twins
make the same `choice`. With several labels, each label has its own choice.

May import `gossip_lda.estimator` and the modules that it imports, but no twin.
"""
