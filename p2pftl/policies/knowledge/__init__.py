"""Knowledge transfer, one method per file: its policy, its task and its losses.

An aggregator merges the received models at the end of a round; a knowledge policy learns from them
in the next one. A twin can do both, or only distil (`aggregator: keep_own`). The files import torch
inside functions only, so that reading a scenario is fast.

May import `tasks.classification` and the packages below `policies`.
"""
