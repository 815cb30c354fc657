# A network and transforms of MONAI segment volumes: pip install monai "torch<2.16"
name: monai-volumes
seed: 1
rounds: 6
topology: {use: ring, twins: 2}
data: {use: synthetic_volumes, patients: 10, slices: 16, size: 48, contoured: 1}
task: {use: segmentation, dimensions: 3, patch: [16, 32, 32]}
model: {use: "monai.networks.nets:UNet", spatial_dims: 3, in_channels: 1, channels: [8, 16, 32], strides: [2, 2]}
training: {optimizer: adam, lr: 0.01, batch: 2, epochs: 6, augment: "monai_volumes:augment"}
