# The model whose decisions are compared on real and on rescanned images.
name: nodules
seed: 1
rounds: 2
topology: {use: complete, twins: 2}
data: {use: images, manifest: ../data/lidc_nodules/manifest.csv, size: 64, hu_window: [-300, 1400]}
model: {use: timm/resnet18.a1_in1k, size: 112}
evaluate: {positive_class: malignant}
variants:
  gossip_lda: {method: gossip_lda}
