"""The recipe of the weights SYNTHETIC_CT_V2 for the `compact` backbone."""
