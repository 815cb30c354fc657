# The comparison of fair.yaml on real lung CT (SARS-CoV-2 CT-scan, CC BY-NC-SA; docs/data.md says how to get it), on fixed ImageNet features.
# p2pftl compare scenarios/seeds/000-scanner-twins/real-covid.yaml --unit twins; docs/real-ct.md says what came of it.
# The set names neither patients nor hospitals: 8 neighbouring files of a class count as one patient, and sites are drawn.
name: scanner-twins-covid
seed: 1
seeds: [1, 2, 3, 4, 5]
rounds: 12
topology: {use: ring, twins: 5}
links: {latency: 0.1, bandwidth: 2.0e6, jitter: 0.02, loss: 0.01}
data:
  use: images
  manifest: ../../../../shared/data/sars_cov2_ct/manifest.csv
  size: 96
  block: 8
  split: {use: dirichlet, alpha: 0.5, min_patients: 6}
  test: 0.25
  left_out_sites: [ct-06]
model: {backbone: squeezenet1_1, embedding: all, weights: ../../../../shared/data/weights/squeezenet1_1-imagenet1k.safetensors}
training: {lr: 0.01, decay: 0.9, batch: 16, steps: 16, loss: balanced, own_prior: true, seconds_per_sample: 0.02}
transfer: head                  # the layers stay as ImageNet made them; the head sees what each of them says
knowledge: {use: lda, towards: diagonal}
pace: {use: synchronous, deadline: 30}
evaluate: {every: 12}
save_predictions: true          # for intervals over patients

variants:                       # the scenario itself, gossip-lda, is gossip with a closed-form head (LDA)
  server: &server {method: fedavg, cloud: {wait: 60, deadline: 30}}
  fed3r: {<<: *server, method: fed3r, rounds: 1}
  local: {method: local}
  # a head that is trained
  gossip: {knowledge: null}
  fedavg: &fedavg {<<: *server, knowledge: null}
  fedavg-tuned: {<<: *fedavg, fine_tune: 3}
  fedavgm: {<<: *fedavg, method: fedavgm}
  fedadam: {<<: *fedavg, method: fedadam}
  scaffold: {<<: *server, method: scaffold}
  clustered: {<<: *fedavg, method: clustered}
  dpfl: {method: dpfl, knowledge: null, topology: &complete {use: complete, twins: 5}}
  dflmoe: {method: dflmoe, knowledge: {gate: linear}, topology: *complete}
  local-trained: {method: local, knowledge: null}

tune:
  trials: 4
  metric: loss                  # accuracy on so few validation patients is mostly chance
  values: {training.lr: [0.001, 0.003, 0.01, 0.03]}
  variants:
    gossip-lda: &shrink {training.lr: [0.01], knowledge.shrink: [0.05, 0.2, 0.5, 0.8]}   # on fixed layers the rate does not matter
    server: *shrink
    local: *shrink
    fed3r: {training.lr: [0.01], knowledge.penalty: [0.01, 0.03, 0.1, 0.5]}
    fedavgm: {training.lr: [0.003, 0.01], cloud.momentum: [0.5, 0.9]}
    fedadam: {training.lr: [0.003, 0.01], cloud.lr: [0.003, 0.01]}
    clustered: {training.lr: [0.003, 0.01], cloud.gamma: [null, 0]}
    dpfl: {training.lr: [0.003, 0.01], gate.budget: [2, 4]}
    dflmoe: {training.lr: [0.003, 0.01], knowledge.lr: [0.0001, 0.001]}
