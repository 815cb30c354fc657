"""Quality assurance of real scanners: commercial phantoms, a site's limits and its QA protocols.

May import `scenario.parsing`, `scanner` and the packages below it.
"""
