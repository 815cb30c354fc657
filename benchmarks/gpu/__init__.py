"""Time FedAvg on a GPU with p2pftl, a plain script, pfl and Flower."""
