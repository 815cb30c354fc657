# A p2pftl scenario for your own data. See what it would do:  p2pftl plan $name.yaml
# Run it:  p2pftl run $name.yaml     Change a key for one run:  p2pftl run $name.yaml --set rounds=10
# Compare methods:  p2pftl compare $name.yaml --methods $method,fedavg,local,pooled
name: "$name"
seed: 7       # the same seed gives the same result
rounds: $rounds    # $rounds_reason

topology:
  use: ring    # also complete, star, grid, file ...
$twins

data:
$data

$learning

${subgroups}local_baseline: true    # also train every twin on its own data only, and report the difference
