"""Federation membership: sites, site cards, the federation file and the operator's consent.

May import `scenario` and the packages below it.
"""
