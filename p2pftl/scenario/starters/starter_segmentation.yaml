model: timm/resnet18.a1_in1k    # the U-Net's encoder, pretrained on ImageNet; downloaded once, 47 MB
method: gossip_exact            # the mean of FedAvg, without a server; also gossip, fedavg, local, pooled
task:
  use: segmentation
  dimensions: 2                 # the encoder takes slices; for 3, remove model, context and patch
${task}training:
${training}  optimizer: adamw
  optimizer_args: {betas: [0.8, 0.99]}
  lr: 0.015
  schedule: cosine
  reset_optimizer: false
  drift_correction: 0
evaluate: {every: $every}           # rounds between tests, which take long on volumes
