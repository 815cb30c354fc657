# Three vendors with three networks. The study writes their table, and copies the public images: nodules
# of GE scanners, without labels. It also tunes each twin's learning rate.
name: unlike
seed: 1
rounds: 8
topology: {use: complete, names: [Philips, Siemens, Toshiba]}
data: {use: images, path: ../data, manifest: ../sites.csv, size: 64, split: scanner, validation: 0.1, folds: 2}
evaluate: {positive_class: malignant, every: 8}
models: none

method: fedmd
knowledge: {public: ../public, images: 256}
training: {optimizer: adam, batch: 16, steps: 12, shift: 4, flip: true, schedule: cosine}
twins:
  Philips:
    model: compact
  Siemens:
    model: {use: squeezenet1_1_linear, weights: ../data/weights/squeezenet1_1-imagenet1k.safetensors}
    training: {steps: 6}
  Toshiba:
    model: {use: "lenet.py:build_for_crops", mean: [0.4], std: [0.3]}

variants:
  local: {method: local}
  longer: {method: local, training: {steps: 24}, twins: {Siemens: {training: {steps: 12}}}}
  fedmd: {}
