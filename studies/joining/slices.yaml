# COVID-19 on real lung CT, at six sites that are drawn at random.
name: joining-slices
seeds: [1]
rounds: 1
topology: {use: ring, twins: 6}
data: {use: images, path: ../data/sars_cov2_ct, size: 224, block: 8, validation: 0.1}
model: {use: timm/resnet18.a1_in1k, size: 224, levels: 4}
method: gossip_lda

variants:
  shared: {exchange: {head: shared}}
  chosen: {}
  local-0.9: {method: local, knowledge: {use: lda, shrink: 0.9}}
  local-0.3: {method: local, knowledge: {use: lda, shrink: 0.3}}
  fedavg:
    method: fedavg
    knowledge: null
    rounds: 200
    training: {loss: balanced}
    evaluate: {every: 5}
    stop: {metric: loss, patience: 3, min_delta: 0.001}
  lenet-0.001:
    method: fedavg
    knowledge: null
    transfer: full
    rounds: 40
    data: {size: 32}
    model: {use: "lenet.py:build", mean: [0.4], std: [0.3]}
    training: {optimizer: adam, lr: 0.001, batch: 16, steps: 5, flip: true, loss: balanced}
    evaluate: {every: 10}
  lenet-0.003:
    method: fedavg
    knowledge: null
    transfer: full
    rounds: 40
    data: {size: 32}
    model: {use: "lenet.py:build", mean: [0.4], std: [0.3]}
    training: {optimizer: adam, lr: 0.003, batch: 16, steps: 5, flip: true, loss: balanced}
    evaluate: {every: 10}
  lenet-0.01:
    method: fedavg
    knowledge: null
    transfer: full
    rounds: 40
    data: {size: 32}
    model: {use: "lenet.py:build", mean: [0.4], std: [0.3]}
    training: {optimizer: adam, lr: 0.01, batch: 16, steps: 5, flip: true, loss: balanced}
    evaluate: {every: 10}
