"""Run the same workload in other frameworks, each in a temporary environment."""
