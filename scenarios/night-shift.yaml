# Twelve hospitals in three regions, each with its own pace. One night three of them go dark, a link crawls, one scanner's
# calibration drifts and one process is killed. What does the night do to everybody's model?
# Behind every twin stands a scanner with a phantom every morning, and patients come all the time: the one that drifts is found,
# put into quarantine (its studies since the last good phantom do not count, its updates do not go out), serviced, and comes back.
# Compare `--variant local` (nobody talks), `--variant fedavg` (only the cloud) and `--variant unguarded` (nobody looks at phantoms).
name: night-shift
seed: 11
rounds: 20

topology: {use: file, path: ../topologies/regional-12.graphml}
links: {latency: 0.05, bandwidth: 1.0e7, jitter: 0.05}

data: {use: synthetic_ct, task: ggo, patients: 240, slices: 3, size: 128, split: {use: dirichlet, alpha: 5.0}}
model: {backbone: compact}
training: {optimizer: adam, lr: 0.005, decay: 0.85, batch: 8, steps: 12, shift: 8, flip: true, seconds_per_sample: 0.2}

method: hybrid
partners: {use: random, k: 2}
pace: asynchronous
cloud: {every: 4, wait: 20, deadline: 10}    # short on purpose: the cloud merges the twins that are ready

twins:
  ct-02: {vendor: GE, kernel: soft, speed: 0.5}
  ct-03: {vendor: SIEMENS, kernel: bone, dose: 0.5}
  ct-05: {vendor: PHILIPS, slice_mm: 3}
  ct-07: {vendor: TOSHIBA, kernel: lung, speed: 2}
  ct-11: {vendor: GE, kernel: bone, slice_mm: 5}

device: {day_s: 10, history: 25}     # a device day in ten virtual seconds; 25 days lived before, so that charts have a baseline
arrivals: {rate: 360, start: 0.5}    # a study every ten seconds per hospital; half of the patients were there before the night
incidents:
  - {kind: outage, twin: ct-05, at: 120, until: 240}
  - {kind: outage, twin: ct-06, at: 130, until: 240}
  - {kind: outage, twin: cloud, at: 150, until: 220}
  - {kind: slow_link, link: [ct-01, ct-03], at: 60, until: 200, factor: 10}
  - {kind: hu_drift, twin: ct-07, at: 40, rate: 6}         # HU per device day; phantoms may be off by 5
  - {kind: crash, twin: ct-09, at: 170, revive_after: 15}

variants:
  local: {method: local}
  fedavg: {method: fedavg, cloud: {wait: 60, deadline: 30}}
  unguarded: {device: {quarantine: false}}
