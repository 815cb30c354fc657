"""A scenario that sets many keys."""

RICH = {
    "topology": "{use: clusters, hospitals: 4, clusters: 2, bridges: 2}",
    "model": "{backbone: squeezenet1_1, weights: IMAGENET1K_V1}",
    "training": "{optimizer: adam, lr: 1e-5, steps: 7, reset_optimizer: false}",
    "transfer": "{use: fedper, layers: 2}",
    "aggregator": "median",
    "codec": "half",
    "partners": "{use: random, k: 2}",
    "pace": "{use: asynchronous, max_staleness: 3}",
    "cloud": "{use: fedavg, every: 5, links: {latency: 1}}",
    "links": "{latency: 0.2, bandwidth: 5e7, jitter: 0.05, loss: 0.01}",
    "twins": "{ct-03: {vendor: GE, kernel: bone, speed: 0.4}}",
    "incidents": (
        "[{kind: outage, twin: cloud, at: 1, until: 2}, {kind: partition, groups: [[ct-01, ct-02],"
        " [ct-03]], at: 1}, {kind: hu_drift, twin: ct-07, at: 3, rate: -0.5}, {kind: crash, twin:"
        " ct-01, at: 1e1}, {kind: ring, twin: ct-02, day: 3, until_day: 4.5, hu: 2}, {kind:"
        " software_upgrade, twin: ct-02, day: 7, kernel: bone}]"
    ),
    "device": "{day_s: 60, history: 30, measure: image, quarantine: false}",
    "arrivals": "{rate: 60, start: 0.25, keep: 2}",
    "evaluate": "{every: 2}",
    "local_baseline": "true",
    "previews": "false",
    "save_predictions": "true",
    "twins_per_actor": "auto",
    "variants": "{a: {partners: none, name: 'no'}, b: {cloud: null}}",
    "seeds": "[1, 2, 3]",
}
