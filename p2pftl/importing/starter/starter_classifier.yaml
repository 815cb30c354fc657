model:
  use: timm/resnet18.a1_in1k    # pretrained on ImageNet; downloaded once, 47 MB. Or facebook/dinov2-small, which is slower
  # embedding: centre    # look only at the centre, if the finding is always there
${model_keys}# No server. The backbone is frozen, and every twin computes a head from its own and its peers' weighted class statistics.
# The statistics of a small site reveal its embeddings; with knowledge: {min_patients: 20} such a site publishes none.
method: gossip_lda

# To fine-tune the backbone, which is slow without a GPU, set rounds: 20 and replace method by:
# method: gossip_exact
# transfer: lora    # or {use: last_blocks, blocks: 2}, or full
# training: {optimizer: adamw, lr: 0.001, schedule: cosine, batch: $batch, steps: 5, reset_optimizer: false}

# To train a small network from scratch, with no download, set rounds: 20$small_images and replace model and method by:
# method: gossip
# model: compact
# training: {optimizer: adam, $from_scratch}
