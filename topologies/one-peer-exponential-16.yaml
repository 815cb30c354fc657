# One message per twin and round; after four rounds everybody holds the exact mean.
use: one_peer_exponential
twins: 16
