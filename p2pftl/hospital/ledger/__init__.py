"""The ledger's files, and the decisions in it that a restore must not undo.

May import `hospital.pacs`. `hospital.membership` and `hospital.privacy` keep their records here.
"""
