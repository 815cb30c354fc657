"""Compare methods over several seeds: the run matrix, fairness checks and tuning.

`analysis` computes the statistics and `output` presents them.

May import `runner` and the packages below it.
"""
