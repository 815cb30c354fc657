"""A site's node, which runs the twins in real time and records and displays their progress.

May import `hospital.membership`, `hospital.network`, `pacs` and the packages below it.
"""
