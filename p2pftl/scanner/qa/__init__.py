"""Quality assurance: phantom measurements, control charts, verdicts and the lifecycle.

May import `scanner.state` and the packages below `scanner`.
"""
