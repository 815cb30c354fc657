"""The user's own PyTorch datasets, which twins index in place.

`source` lists their items, and gives each twin a `cohort` of them. Only `source` and `arguments`
may be imported without loading torch.

May import the rest of `data`, `topology` and `core`.
"""
