# A p2pftl scenario for your own images. See what it would do:  p2pftl plan NAME.yaml
# Run it:  p2pftl run NAME.yaml     Change a key for one run:  p2pftl run NAME.yaml --set rounds=40
name: NAME
seed: 7                           # the same seed gives the same result
rounds: 20                        # in each, every twin trains, sends its model and merges others

topology: {use: ring, twins: 4}   # the twins are ct-01 to ct-04; also complete, star, grid, file ...

data:
  use: images
  path: FOLDER
  folders: class                  # one folder per class; or scanner/class, with split: scanner
  size: 64                        # images are resampled to this width and height, pixels
  split: iid                      # equal shares; unequal ones: {use: dirichlet, alpha: 0.5}
  test: 0.2                       # share of the patients for the common test set
  # Every image counts as a patient. If patients have several, scores are too good, unless you add:
  # block: 8                      # eight neighbouring files count as one patient; or, better,
  # manifest: labels.csv          # a table with the columns file,label,patient

model: {backbone: compact, weights: null}   # pretrained: {backbone: resnet18, weights: IMAGENET1K_V1}
training: {optimizer: adam, lr: 0.001, batch: 16, epochs: 1}   # how a twin trains in a round

local_baseline: true                     # also run all twins without any exchange, and report the difference
