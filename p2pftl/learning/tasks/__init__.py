"""Learning tasks, one per folder: network, loss and metrics. Other packages use `interfaces`.

May import `learning` and the packages below it.
"""
