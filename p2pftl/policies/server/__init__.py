"""Server strategies of the cloud: FedAvg, FedAvgM, FedAdam, clustered FL and others.

May import the rest of `strategies` and the packages below it.
"""
