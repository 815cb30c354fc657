"""Built-in policies: aggregators, robust rules, codecs, partner selection and pace.

`server` holds the cloud's strategies and `knowledge` the knowledge transfer methods.

May import `twin` and the packages below it.
"""
