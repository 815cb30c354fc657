# Three of six twins swap their labels. With the policy of dac.py, each twin looks for its like.
name: dac
seed: 1
rounds: 12
topology: {use: complete, twins: 6}
data: {use: synthetic_ct, task: ggo, patients: 60, slices: 1, split: iid, permuted_labels: [ct-04, ct-05, ct-06]}
model: {backbone: compact, weights: SYNTHETIC_CT_V1, embedding: all}
transfer: head
training: {optimizer: adam, lr: 0.01, batch: 8, steps: 4}
partners: {use: "dac:Dac", k: 1, tau: 3}
evaluate: {lead: own}        # the twins need different models, so each is tested at its own site
