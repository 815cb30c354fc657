# gossip_lda with differential privacy for each patient, and noise that the sites share under a secure sum.
# Synthetic data. docs/how-to/privacy.md says what that protects, and what it costs.
# It needs the extra `privacy`.
name: private-lda
seed: 1
rounds: 2

method: gossip_lda
privacy: {epsilon: 3}
secure_aggregation: {k: 3}

# Many small sites: together they have enough patients for the noise.
topology: {use: exponential, twins: 24}
data: {use: synthetic_ct, task: opacity_type, patients: 320, slices: 1, size: 128}
model: {backbone: compact, weights: SYNTHETIC_CT_V1, embedding: all}   # pretrained on other patients
local_baseline: true

variants:
  exact: {privacy: null}
  whole-noise: {secure_aggregation: null}
