"""Everything that only a real site needs. A simulation uses nothing in this package.

- Live mode: each hospital runs a `node`, whose twins train in real time over the `network`.
  `membership`, `consortium` and `privacy` decide what may run and what may leave the site. The
  modules at this level prepare and run an experiment, starting from `site_run`.
- `pacs` receives studies from the hospital's archive and returns predictions.
- `monitor` follows real scanners, with the help of `readers` and `qa`. `simulator` fits the
  simulated scanner to a real one.

Only `cli` imports this package. May import `experiments` and the packages below it. Only
`node.ray_host` imports Ray.
"""
