# Stage 0 of full.yaml: the ten twins pre-train one encoder on masked images under gossip; no image leaves its twin, no label is looked at.
name: full-stage-0
rounds: 8
seed: 1
topology:
  use: complete
  names: [body-ct, hand-head, covid-ct, cancer-ct, pneumonia-xray, kernels-ct, nodules, glass, opacities, lesions]
data:
  use: domains
  size: 64
  test: 0.4
  validation: 0.1
  domains:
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
task: {use: masked_images, width: 16, unit: 8, ratio: 0.6}
training: {optimizer: adam, lr: 0.002, epochs: 1, flip: true}
