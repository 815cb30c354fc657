# Stage 1 of full.yaml: one site learns normal, benign and malignant lung on CT (IQ-OTH/NCCD, CC BY 4.0), from ImageNet weights.
# Another hospital, other patients and other findings than stage 2. No patient ids: runs of 5 neighbouring files count as one patient.
name: stage-1-ct
rounds: 6
topology: {use: ring, twins: 1}
data:
  use: images
  manifest: ../../../../shared/data/iqothnccd_ct/manifest.csv
  size: 96
  block: 5
  test: 0.2
model: {backbone: squeezenet1_1_linear, weights: ../../../../shared/data/weights/squeezenet1_1-imagenet1k.safetensors}
training: {optimizer: adam, lr: 1.0e-4, batch: 16, epochs: 2, shift: 4, flip: true}
evaluate: {every: 6}
