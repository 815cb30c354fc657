# Real planning CT of the head and neck (OpenKBP, 60 patients, 7 organs at risk): six sites, each of which has contoured
# three or four organs only; together their twins learn all seven. `p2pftl compare` runs it with and without a server, and
# with --bounds also the local-only baseline and pooled training. Get the data first: docs/results/index.md.
name: real-openkbp
seed: 1
rounds: 30

topology: {use: complete, names: [site-1, site-2, site-3, site-4, site-5, site-6]}

data:
  use: volumes
  path: $P2PFTL_DATA/volumes/openkbp
  manifest: real-openkbp.csv       # site, split, and the structures that each site has contoured
  structures: {brainstem: "1", spinal cord: "2", right parotid: "3", left parotid: "4", esophagus: "5", larynx: "6", mandible: "7"}
  spacing: [5, 5, 5]
  window: [1064, 400]              # the files hold HU + 1024
  split: site

task: {use: segmentation, dimensions: 3, balance: 0.5}
# Few steps a round: a twin soon forgets the organs that its own site has not contoured.
training: {optimizer: adam, lr: 0.01, decay: 0.93, batch: 2, steps: 5, reset_optimizer: false}
evaluate: {every: 30}

variants:
  fedavg: {method: fedavg}
seeds: [1, 2, 3]
