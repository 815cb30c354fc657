"""Keep the site's ledger: what each patient has lost in all federations, and in which statistics.

May import `live.membership` and `live.pacs`; knows nothing of the node or the network.
"""
