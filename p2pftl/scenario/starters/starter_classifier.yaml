model:
  use: timm/resnet18.a1_in1k    # pretrained on ImageNet; downloaded once, 47 MB. Or facebook/dinov2-small, four times as slow
${model_keys}transfer: head    # freeze the backbone; its features are computed once and kept on disk
# A closed-form head (LDA) from the class statistics that twins exchange. Without this line, `training` trains the head.
knowledge: lda
training: {optimizer: adamw, lr: 0.003, schedule: cosine, batch: $batch, steps: 20}

# To fine-tune the backbone, which is slow without a GPU, set rounds: 20 and replace transfer, knowledge and training by:
# transfer: lora    # or {use: last_blocks, blocks: 2}, or full
# training: {optimizer: adamw, lr: 0.001, schedule: cosine, batch: $batch, steps: 5, reset_optimizer: false}

# To train a small network from scratch, with no download, set rounds: 20$small_images and replace all four keys by:
# model: compact
# training: {optimizer: adam, $from_scratch}
