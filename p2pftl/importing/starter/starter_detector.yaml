task: detection    # a Cascade R-CNN; its anchors, stride and crops follow from the boxes, see p2pftl plan
model: timm/resnet18.a1_in1k    # its backbone, pretrained on ImageNet; downloaded once, 47 MB
method: gossip_exact    # the mean of FedAvg, without a server; also gossip, fedavg, local, pooled
training:
  {optimizer: adamw, lr: 0.002, weight_decay: 0.05, schedule: cosine, warmup: 1, batch: $batch, $round_length,
   flip: $flip, reset_optimizer: false, drift_correction: 0}
compute: {precision: auto}    # trains in bfloat16 on processors where that is faster
evaluate: {every: 10}    # rounds between tests, which take long on whole images
