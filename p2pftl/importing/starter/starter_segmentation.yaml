${model}method: gossip_exact            # the mean of FedAvg, without a server; also gossip, fedavg, local, pooled
task:
  use: segmentation
${task}  zoom: 1.2
training:
${training}  optimizer: adamw
  optimizer_args: {betas: [0.8, 0.99]}
${lr}  schedule: cosine
  reset_optimizer: false
  drift_correction: 0
evaluate: {every: $every}           # rounds between tests, which take long on volumes
