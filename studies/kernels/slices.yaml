# COVID-19 on real lung CT. The study writes the test images as a simulated new scanner shows them.
name: kernels-slices
rounds: 1
topology: {use: ring, twins: 3}
data: {use: images, path: ../new-scanner, manifest: ../slices.csv, size: 224}
model: {use: timm/resnet18.a1_in1k, size: 224, embedding: stages}
method: gossip_lda
previews: false
save_predictions: true

variants:
  gossip: {}
  blur: {model: {blur: 1}}
