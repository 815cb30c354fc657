"""Find policies by name or in a user's file, and check what they require.

May import `utils`, `errors` and `codes`.
"""
