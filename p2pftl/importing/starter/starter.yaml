# A p2pftl scenario. Check it:  p2pftl validate NAME.yaml     See what it would do:  p2pftl plan NAME.yaml
# Run it:  p2pftl run NAME.yaml     Change a key for one run:  p2pftl run NAME.yaml --set rounds=20
# Compare methods:  p2pftl compare NAME.yaml --methods gossip,fedavg,local,pooled
name: "NAME"
seed: 7                       # seed of all random numbers: the same seed gives the same result
rounds: 10                    # in each round, every twin trains, sends its model and merges others
method: gossip                # no server; also gossip_exact, gossip_robust, fedavg, fedprox, scaffold, clustered, hybrid, local, pooled

topology: {use: ring, twins: 8}           # the twins are ct-01 to ct-08; also complete, star, grid, regular, clusters, file ...

data:                                     # your own images, DICOM or NIfTI: p2pftl new NAME --data FOLDER
  use: synthetic_ct                       # synthetic CT images of the thorax, written as DICOM
  patients: 96                            # number of patients, for all twins and the test set
  size: 128                               # width and height of the images, pixels
  split: {use: dirichlet, alpha: 0.5}     # how patients are distributed; also iid, quantity, one_class, scanner
  test: 0.2                               # fraction of the patients for the common test set

model: compact                            # small, from scratch; pretrained, with `transfer: head`: timm/resnet18.a1_in1k, facebook/dinov2-small
training:                                 # local training in each round; `epochs: 1` can replace `steps`
  {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, steps: 12, shift: 8, flip: true, seconds_per_sample: 0.02}

# transfer: head              # trained and shared layers; also full (default), lora, last_blocks, fedper, fedbn
# aggregator: push_sum        # how a twin merges received models; also weighted_mean (default), median, krum
# partners: {use: random, k: 1}           # choose one neighbour in a round, which sends back
pace: {use: synchronous, deadline: 5}     # wait at most 5 virtual seconds for the neighbours; also asynchronous

links: {latency: 0.05, bandwidth: 1e7, loss: 0.0}         # seconds, bytes per second, fraction of messages lost

twins:                        # scanners that differ from the standard one
  ct-02: {vendor: GE, kernel: lung}
  ct-03: {vendor: PHILIPS, kernel: soft, speed: 0.5}      # computes half as fast
  ct-04: {vendor: TOSHIBA, dose: 0.5}                     # noisier images

device: {day_s: 2}            # a simulated scanner for every twin; one day takes 2 virtual seconds; null for none
# arrivals: {rate: 3600}      # studies per virtual hour that a twin acquires during the run
# mixing: similarity          # weight neighbours by their scanners (similarity, quality); default: metropolis

incidents:                    # events that disturb the run; times in virtual seconds after the start
  - {kind: outage, twin: ct-05, at: 4, until: 8}
  - {kind: slow_link, link: [ct-01, ct-02], at: 2, until: 6, factor: 10}
  # - {kind: hu_drift, twin: ct-08, day: 2, rate: 3}      # device days; needs arrivals to be seen in images

local_baseline: true          # also train every twin on its own data only, and report the difference
