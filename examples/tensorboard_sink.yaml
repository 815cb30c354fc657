# TensorBoard shows the curves, and through tensorboard_sink.py the weights of the merges.
name: tensorboard-sink
seed: 1
rounds: 6
topology: {use: ring, twins: 4}
data: {use: "own_source:Stripes", images: 120}
training: {lr: 0.1, epochs: 3}
sinks: [tensorboard, "tensorboard_sink:MergeWeights"]
