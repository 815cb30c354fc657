# COVID-19 on real lung CT, at six sites that are drawn at random.
name: joining-slices
rounds: 1
topology: {use: ring, twins: 6}
data: {use: images, path: ../data/sars_cov2_ct, size: 224, block: 8, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 224}
method: gossip_lda
exchange: {head: shared}   # the question is what one common model learns
