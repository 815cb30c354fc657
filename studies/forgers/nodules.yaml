# The nodules and their features. The study embeds them once, and assigns them to sites itself.
name: forgers-nodules
rounds: 1
topology: {use: ring, twins: 5}
data: {use: images, manifest: ../data/lidc_nodules/manifest.csv, size: 64}
model: {use: timm/resnet18.a1_in1k, size: 112}
method: gossip_lda
