# Real tumours with the boxes that radiologists drew (dicom_ct: Lung-PET-CT-Dx and COVID-19-NY-SBU of TCIA), each of the two patients who have one left
# out in turn. Two patients are no study: this shows that the path from DICOM to score works, and nothing else. Get the data first: docs/data.md.
#   p2pftl sweep scenarios/seeds/001-device-twin/real-ct.yaml --grid data.fold=1,2
name: device-twin-real-ct
seed: 1
seeds: [1]
rounds: 6
topology: {use: ring, twins: 2}
method: pooled                             # one patient with a tumour is left to learn from: there is nobody to exchange with
data:
  use: dicom_boxes
  path: ../../../../shared/data/dicom_ct
  boxes: ../../../../shared/data/dicom_ct/annotations_voc
  folds: 2
task: {use: detection, backbone: squeezenet1_1, weights: ../../../../shared/data/weights/squeezenet1_1-imagenet1k.safetensors, proposals: 128, sampled: 64}
training: {optimizer: adam, lr: 0.0005, batch: 2, epochs: 2, flip: true, shift: 16, reset_optimizer: false}
evaluate: {every: 2}
