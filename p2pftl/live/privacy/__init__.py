"""The site's privacy ledger, which tracks each patient's privacy cost across federations.

May import `live.membership` and `live.pacs`; knows nothing of the node or the network.
"""
