# The attack of own_attack.py against the aggregator of own_aggregator.py, and against two others.
name: own-attack
seed: 1
rounds: 6
topology: {use: complete, twins: 5}
data: {use: "own_source:Stripes", images: 120}
training: {lr: 0.1, epochs: 3}
attacks: [{use: "own_attack:Scale", twins: [ct-01], factor: -5}]
aggregator: nnm
variants:  # without the update filter, which would refuse this crude attack before nnm sees it
  mean: {update_filter: false, aggregator: weighted_mean}
  nnm: {update_filter: false}
  mine: {update_filter: false, aggregator: "own_aggregator:CentredClipping"}
