# COVID-19 on real lung CT. The set names no patients, so neighbouring files stay together.
name: forgers-slices
rounds: 1
topology: {use: ring, twins: 5}
data: {use: images, path: ../data/sars_cov2_ct, size: 112, block: 8}
model: {use: timm/resnet18.a1_in1k, size: 112}
method: gossip_lda
