# One CT scanner of eight drifts by half a Hounsfield unit a day. Its twin notices by the water phantom, withholds its updates,
# the scanner is serviced and verified, and the twin returns. What is that worth to the other seven?
#     p2pftl compare scenarios/device-drift.yaml --seeds 5 --except ct-01 --baseline no-drift
name: device-drift
seed: 1
rounds: 40

topology: {use: ring, twins: 8}
data: {use: synthetic_ct, task: ggo, patients: 160, slices: 2, size: 128, test: 0.4}
model: {backbone: compact}
training: {lr: 0.1, batch: 8, steps: 12, shift: 8, flip: true, seconds_per_sample: 0.05}     # a round takes 4.8 virtual seconds
pace: {use: synchronous, deadline: 2}
evaluate: {every: 10}

device: {day_s: 1.2, history: 25, quarantine: true}                  # four device days a round; 25 days lived before the start
arrivals: {rate: 2000, start: 1.0, keep: 1}                          # every patient is scanned anew about every two weeks
mixing: similarity

incidents:
  - {kind: hu_drift, twin: ct-01, day: 20, rate: 0.5}

variants:
  no-drift: {incidents: []}
  uniform: {mixing: metropolis}                        # neighbours count alike, the rest as above
  heard: {device: {quarantine: false}}       # phantom and service as above, but the learning does not listen
  unguarded:                 # nobody scans a phantom, nobody is quarantined, all neighbours count alike
    device: {day_s: 1.2, history: 25, quarantine: false}
    mixing: metropolis
    incidents:
      - {kind: hu_drift, twin: ct-01, day: 20, rate: 0.5}
      - {kind: missed_qa, twin: ct-01, day: 15}
