# Two-stage federated transfer learning on synthetic CT: `p2pftl compare` runs it in two minutes on two cores.
# Stage 1, one site: consolidation or not (stage-1.yaml). Stage 2, four twins with few patients and unequal classes: ground glass or not.
name: two-stage-quick
seed: 1
rounds: 10
topology: {use: complete, twins: 4}
data: {use: synthetic_ct, task: ggo, patients: 64, slices: 2, test: 0.375, split: {use: dirichlet, alpha: 1.0}}
source: {scenario: stage-1.yaml}
training: {lr: 0.1, batch: 8, epochs: 1, shift: 8, flip: true}
method: fedavg                 # as in the paper
variants:
  gossip: {method: gossip}                                         # ours: no server
  closed-form: {method: gossip, knowledge: lda}                    # the same, with a closed-form head (LDA)
  scratch: {source: null}                                          # federated, without stage 1
  scratch_long: {source: null, rounds: 40, evaluate: {every: 4}}   # as many images as both stages together, and more
  local: {method: local}                                           # transfer without any exchange
  pooled: {method: pooled}                                         # centralised transfer
seeds: [1, 2, 3]
