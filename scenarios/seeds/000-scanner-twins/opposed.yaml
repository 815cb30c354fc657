# Two groups of scanners whose radiologists contradict each other: what ct-01, ct-03 and ct-05 call normal, the others call consolidation.
# One model for all cannot be right. A minute for one seed: p2pftl compare scenarios/seeds/000-scanner-twins/opposed.yaml
# Synthetic data.
name: opposed-labels
seed: 1
seeds: [1, 2, 3]
rounds: 15
source: {scenario: source.yaml}
topology: {use: complete, twins: 6}
data: {use: synthetic_ct, task: consolidation, patients: 144, slices: 2, test: 0.33, permuted_labels: [ct-02, ct-04, ct-06]}
transfer: head
training: {lr: 0.02, batch: 8, epochs: 2}
method: clustered
cloud: {after: 3}
previews: false

variants:
  single-linkage: {cloud: {linkage: single}}
  ifca: {method: ifca, cloud: {k: 2}}
  fedavg: {method: fedavg}
  averaging: {method: gossip}
  def-kt: {method: def_kt}
  local: {method: local}
