"""Gossip LDA: spread every twin's class statistics, so that all can fit the pooled data's head.

A head trained by SGD favours the classes that are frequent at its site, and averaging such heads
does not give the head of the pooled data. A ridge regression on frozen embeddings needs only sums
over images, and these add up over twins. For classes, its solution is a penalised linear
discriminant analysis (LDA). Fed3R adds the sums on a server. Here there is no server, and messages
can be lost or repeated, yet every twin must be counted exactly once. Twins therefore forward each
other's sums unchanged, and each twin computes the total itself.

Terms:

- An *embedding* is the feature vector of an image at the input of the head.
- The *class statistics* are the image count and the sum of embeddings of each class, and the sum of
  the embeddings' outer products. A *record* holds those of one twin, or the *total* of several.
- A *factor* is the compact form of one twin's outer products, with at most one row per image.
- A *block* of a record is one ridge problem. A classifier has one, and several labels one each.
- A *part* is a kind of signed record that each twin publishes: statistics or calibration losses.
- The *shared head* is fitted to the total, and the *local head* to one twin's images. The *site
  head* is a part that is common to a twin and its weighted peers, plus the twin's own part.
- A *bag* is a group of slices with a single label, such as a study. It enters the statistics as its
  mean embedding.
- A *release* is the statistics of a batch of patients, sent under differential privacy or secure
  aggregation.

A round, in the order in which the data flow. Its records cross the whole graph, not just one edge.
`exchange.py` runs steps 3 to 7, so read it first.

    1. features.py       images -> `SiteData`, the embeddings of the frozen network
    2. statistics.py     `SiteData` -> the twin's `Record` (`record.py`, `factor_encoding.py`)
    3. replication.py    signed records spread from neighbour to neighbour (`record_store.py`)
    4. checks.py         impossible records are refused, and the others add up to the total
    5. calibration.py    held-out losses spread in the same way, and give the softmax temperature
    6. heads.py          total -> shared head; `peer_weights.py`, `site_difference.py`,
                         `own_parts.py` and `guard.py` -> site head
    7. install_heads.py  the head becomes the last layer of the twin's model

`policy.py` has the scenario's keys. `learner.py` runs steps 1 and 2 in place of local training, and
scores the model. `estimator.py` offers the arithmetic of steps 4 to 6 for one site, without a twin.
The ridge solver is `p2pftl.learning.lda.ridge`.

Variants:

    private/         differential privacy: a second estimator, which clips and adds noise
    secure_sum.py    secure aggregation: a masked sum along a tree replaces steps 3 and 5
                     (`contributor_flags.py` proves whose patients are in it)
    key_slices/      labels of whole studies: a second record competes with the mean of a study
    averaged.py      `knowledge: lda` with another method, whose server or tree averages the records

Invariants:

- The total equals the pooled statistics only if all twins use the same frozen network, and no
  weight is capped (`checks.cap_largest_site`).
- A total contains at most one record per twin. Records are added in the order of the twins' names,
  so the order of arrival does not affect the result.
- Twins with the same records have the same total. The exception is `exchange.suspects: drop`, under
  which a twin that is suspected of poisoning still counts its own record.
- All classes have the same prior probability, whatever their image counts.
- No parameter of a twin's model is sent. Peer weights and site heads stay at the site.

References:

- LDA: Fisher 1936, https://doi.org/10.1111/j.1469-1809.1936.tb02137.x
- Fed3R: Fani et al. 2024, https://arxiv.org/abs/2406.01116
- FedCGS: Guan, Zhou and Gu 2025, https://arxiv.org/abs/2503.06962

May import `policies` and the packages below it. Imports torch only inside functions.
"""
