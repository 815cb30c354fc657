"""The site's privacy ledger, which tracks each patient's privacy cost across federations.

May import `hospital.membership` and `hospital.pacs`; knows nothing of the node or the network.
"""
