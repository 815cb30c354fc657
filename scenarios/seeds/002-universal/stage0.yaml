# Stage 0 of the universal model: one encoder learns from masked images of all domains what images look like. No label is looked at.
# quick.yaml runs it first, by itself: its twins have the same studies as here, and its test patients are no part of it.
name: stage-0
rounds: 1
seed: 1
topology:
  use: complete
  names: [nodules-sharp, nodules-soft, glass-sharp, glass-soft, opacities-sharp, opacities-soft, lesions-sharp, lesions-soft]
data:
  use: domains
  size: 64
  test: 0.4
  validation: 0.1
  domains:
    nodules-sharp: {use: synthetic_ct, task: nodule, patients: 48}
    nodules-soft: {use: synthetic_ct, task: nodule, patients: 48}
    glass-sharp: {use: synthetic_ct, task: ggo, patients: 48}
    glass-soft: {use: synthetic_ct, task: ggo, patients: 48}
    opacities-sharp: {use: synthetic_ct, task: lesion_type, keep_classes: [ggo, consolidation], patients: 96}
    opacities-soft: {use: synthetic_ct, task: lesion_type, keep_classes: [ggo, consolidation], patients: 96}
    lesions-sharp: {use: synthetic_ct, task: lesion_type, patients: 48}
    lesions-soft: {use: synthetic_ct, task: lesion_type, patients: 48}
twins:
  nodules-sharp: {vendor: GE, kernel: bone, dose: 0.5}
  nodules-soft: {vendor: PHILIPS, kernel: soft, kvp: 100.0}
  glass-sharp: {vendor: GE, kernel: bone, dose: 0.5}
  glass-soft: {vendor: PHILIPS, kernel: soft, kvp: 100.0}
  opacities-sharp: {vendor: GE, kernel: bone, dose: 0.5}
  opacities-soft: {vendor: PHILIPS, kernel: soft, kvp: 100.0}
  lesions-sharp: {vendor: GE, kernel: bone, dose: 0.5}
  lesions-soft: {vendor: PHILIPS, kernel: soft, kvp: 100.0}
task: {use: masked_images, width: 16, unit: 8, ratio: 0.6}
method: pooled
training: {optimizer: adam, lr: 0.002, steps: 150, flip: true}
