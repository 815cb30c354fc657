# A closed-form head on the frozen features of the detector's backbone, trained on the pooled images.
name: radiographs-classifier
seed: 1
rounds: 1
topology: {use: ring, twins: 4}
data: {use: images, manifest: ../data/covid_xray/manifest.csv, size: 96}
model: {use: timm/resnet18.a1_in1k, size: 96}
method: pooled
transfer: head
knowledge: lda
