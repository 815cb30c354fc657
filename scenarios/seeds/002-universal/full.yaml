# The universal model on ten domains: six of real images (../shared/data), four of synthetic CT. Get the data first: docs/data.md.
# `p2pftl compare full.yaml --unit twins` runs stage 0 first (full-stage0.yaml), then all variants; see docs/universal.md.
name: universal-full
rounds: 6
seed: 1
seeds: [1, 2]
topology:
  use: complete
  names: [body-ct, hand-head, covid-ct, cancer-ct, pneumonia-xray, kernels-ct, nodules, glass, opacities, lesions]
data:
  use: domains
  size: 64
  test: 0.4
  validation: 0.1
  domains:
    # Of four real sources twins have the first four fifths of the patients of each class; the cloud has the others, without labels.
    # MedNIST, two of its kinds of images at a time: nearly solved by any encoder. Ten neighbouring files count as a patient.
    body-ct: {use: images, path: ../../../../shared/data/mednist, manifest: ../../../../shared/data/mednist/manifest.csv, block: 10, keep_classes: [AbdomenCT, ChestCT], share: [0, 0.8], max_patients: 8}
    hand-head: {use: images, path: ../../../../shared/data/mednist, manifest: ../../../../shared/data/mednist/manifest.csv, block: 10, keep_classes: [Hand, HeadCT], share: [0, 0.8], max_patients: 8}
    # No patient ids: ten (five) neighbouring files of a class count as a patient, so that neighbours never stand on both sides.
    covid-ct: {use: images, manifest: ../../../../shared/data/sars_cov2_ct/manifest.csv, block: 10, share: [0, 0.8]}
    cancer-ct: {use: images, manifest: ../../../../shared/data/iqothnccd_ct/manifest.csv, block: 5, share: [0, 0.8]}
    pneumonia-xray: {use: npz, path: ../../../../shared/data/pneumoniamnist/pneumoniamnist.npz, size: 32, share: [0, 0.8], max_patients: 150}  # 28 pixels wide
    # Which reconstruction kernel: 54 slices of 9 patients, two of whom have most; runs of two positions count as patients. Tiny.
    kernels-ct: {use: dicom, path: ../../../../shared/data/dicom_ct, label: kernel_group, block: 2}
    nodules: {use: synthetic_ct, task: nodule, patients: 60}
    glass: {use: synthetic_ct, task: ggo, patients: 60}
    opacities: {use: synthetic_ct, task: lesion_type, keep_classes: [ggo, consolidation], patients: 120}
    lesions: {use: synthetic_ct, task: lesion_type, patients: 80}
twins:
  nodules: {vendor: GE, kernel: soft, dose: 0.5}
  glass: {vendor: SIEMENS, kernel: bone, dose: 0.5}
  opacities: {vendor: PHILIPS, kernel: soft, kvp: 100.0}
  lesions: {vendor: TOSHIBA, kernel: lung}
source: {scenario: full-stage0.yaml, overlap: true}
task: {use: universal, width: 16}
transfer: fedper
method: universal
training: {optimizer: adam, lr: 0.002, epochs: 5, flip: true, shift: 2}
cloud:
  steps: 400
  lr: 0.001
  images:  # without labels, and of no twin: the last fifth of the patients of four real sources, and synthetic CT drawn for the cloud
    use: domains
    size: 64
    domains:
      mednist: {use: images, path: ../../../../shared/data/mednist, manifest: ../../../../shared/data/mednist/manifest.csv, block: 10, keep_classes: [AbdomenCT, ChestCT, Hand, HeadCT], share: [0.8, 1], max_patients: 4}
      covid: {use: images, manifest: ../../../../shared/data/sars_cov2_ct/manifest.csv, block: 10, share: [0.8, 1]}
      cancer: {use: images, manifest: ../../../../shared/data/iqothnccd_ct/manifest.csv, block: 5, share: [0.8, 1]}
      xrays: {use: npz, path: ../../../../shared/data/pneumoniamnist/pneumoniamnist.npz, size: 32, share: [0.8, 1], max_patients: 30}
      phantoms: {use: synthetic_ct, task: lesion_type, patients: 40}
evaluate: {every: 6}
tune: {trials: 2, values: {training.lr: [0.0007, 0.002]}}
variants:
  masked-only: {method: local, transfer: head}
  local: {method: local}
  gossip:  # no cloud: averaging with two neighbours
    method: gossip
    topology: {use: ring, names: [body-ct, hand-head, covid-ct, cancer-ct, pneumonia-xray, kernels-ct, nodules, glass, opacities, lesions]}
