# The universal model in small: eight twins, each with a question and patients of its own, learn one encoder.
# `p2pftl compare quick.yaml --unit twins` runs stage 0 first (stage0.yaml), then all variants; see docs/universal.md.
name: universal-quick
rounds: 4
seed: 1
seeds: [1, 2]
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
source: {scenario: stage0.yaml, overlap: true}  # the same patients trained on, other ones tested on
task: {use: universal, width: 16}
transfer: fedper
method: universal
training: {optimizer: adam, lr: 0.002, epochs: 10, flip: true, shift: 2}
cloud: {steps: 48, images: {use: synthetic_ct, task: lesion_type, patients: 32}}
variants:
  masked-only: {method: local, transfer: head}
  local: {method: local}
  averaging: {cloud: {mode: average}}
  random: {source: null}
  masked-longer: {task: {use: masked_images, width: 16}, transfer: full, method: gossip}  # from E0, as many epochs
