"""Server strategies of the cloud: FedAvg, FedAvgM, FedAdam, clustered FL and others.

May import the rest of `policies` and the packages below it.
"""
