"""Knowledge transfer methods, each in one module with its policy, learner and losses.

An aggregator merges the received models at the end of a round. A distillation policy learns from
them in the next round. A twin can do both, or only distil (`aggregator: keep_own`). RegMean does
not distil: it appends extra values to the parameter vector. `knowledge: lda` is in `gossip_lda`.

These modules import torch only inside functions, so that loading a scenario stays fast.

May import `tasks.classification` and the packages below `policies`.
"""
