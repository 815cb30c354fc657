"""Types of the facts in the event `RunPlanned`, which are stored as plain values.

A type has optional keys (`total=False`) if a run can lack them: a site knows little of other twins,
and one without twins has no plan.
"""

from collections.abc import Mapping, Sequence
from typing import NotRequired, TypedDict


class PredictedCost(TypedDict):
    """Predicted traffic and duration of a run, without incidents, losses and jitter.

    Attributes:
        message_bytes: size of a message with the shared elements, its `header_bytes` included
        exchange: a short description of what the exchange policy sends
    """

    bytes: int
    virtual_seconds: float
    message_bytes: int
    header_bytes: int
    messages: int
    exchange: NotRequired[str]
    notes: NotRequired[Sequence[str]]


class TopologyInfo(TypedDict, total=False):
    """The graph of the twins; see `p2pftl.policies.spectrum.summarize_graph`.

    It has only `twins` and `notes` if no graph was built, because the method uses no edge.
    """

    kind: str
    twins: int
    edges: int
    connected: bool
    diameter: int | None
    diameter_exact: bool
    spectral_gap: float
    gap_of: str
    contraction: float | None
    notes: Sequence[str]
    degree_min: int
    degree_mean: float
    degree_max: int
    mixing: str
    static: bool
    directed: bool
    partners: str


class CloudInfo(TypedDict):
    """The cloud's policy, the rounds between two uploads, and the seconds that twins wait."""

    use: str
    every: int
    wait: float
    sampled: NotRequired[int]  # number of twins in each mean, if the server samples them
    others_sleep: NotRequired[bool]  # whether the other twins get no model until they need one
    buffer: NotRequired[int]  # uploads for one aggregation, if the server is asynchronous


class IncidentInfo(TypedDict):
    """A scripted incident. Times are virtual seconds; `until` is None if it never ends."""

    kind: str
    twins: Sequence[str]
    at: float
    until: float | None
    text: str


class PlannedModelInfo(TypedDict, total=False):
    """The network that the twins train. Unlike networks are in the facts of each twin instead.

    Attributes:
        shared: number of elements that are sent in the first round
        digest: digest of the parameter layout
        weights: where the initial weights come from; None for the seed or the source task
        behind: number of extra parameters of the knowledge policy
        is_linear_probe: whether only a head is trained on pretrained features, and should converge
        settings: the keys of the task that follow from the data, with their values
        public_images: number, origin and checksum of the images whose predictions twins send
    """

    backbone: str
    parameters: int
    shared: int
    digest: str
    precision: str
    device: str
    embedding: str
    weights: str | None
    notes: Sequence[str]
    behind: int
    is_linear_probe: bool
    settings: str
    public_images: str


class LossLimit(TypedDict):
    """The final training loss above which a run has not learnt, and what to change then."""

    limit: float
    advice: str


class DatasetInfo(TypedDict, total=False):
    """The data of all twins.

    Attributes:
        is_colour: present if the images are read as RGB
        group: what counts as a patient without patients: "block", "image" or "volume"
        unit: what a label belongs to, such as "study", unless that is an image
        cases: number of such units
        pooling: a description of how slices are pooled into one prediction per unit
        test: number of common test images, or of `unit`
        tests: "own" or "left_out" -> site -> number of test patients
        site_labels: site or scanner -> its cases of each class, if there are several
        tested_site: the site without a twin whose patients are the common test set
        test_patients: a number for each common test image, as in `test_labels` and `test_sites`
    """

    use: str
    split: str
    synthetic: bool
    classes: Sequence[str]
    images: int
    patients: int
    is_colour: bool
    group: str
    unit: str
    cases: int
    pooling: str
    test: int
    tests: Mapping[str, Mapping[str, int]]
    site_labels: Mapping[str, Sequence[int]]
    tested_site: str
    test_patients: Sequence[int]
    test_labels: Sequence[int]
    test_sites: Sequence[int]


class SourceTaskInfo(TypedDict, total=False):
    """The pretraining (source) task and its predicted cost.

    The keys from `digest` onwards exist only after it has run.

    Attributes:
        digest: digest of its run
        content: digest of the weights that the target starts from
        value: the headline score of its run, whose title is `metric`
    """

    name: str
    seed: int
    rounds: int
    twins: int
    model: str
    head: bool
    overlap: bool
    synthetic: bool
    classes: Sequence[str]
    images: int
    bytes: int
    virtual_seconds: float
    digest: str
    content: str
    metric: str
    value: float | None


class SecureAggregationInfo(TypedDict):
    """The settings of secure aggregation: `k` is the minimum number of sites in a sum."""

    k: int


class TwinPrivacyInfo(TypedDict):
    """A twin's planned privacy cost: protected units, sampling rate, noise, steps and epsilon.

    A release of statistics counts as one step.
    """

    units: int
    sampling_rate: float
    noise: float
    steps: int
    epsilon: float


class PrivateReleaseInfo(TypedDict):
    """The settings with which a run shares differentially private class statistics.

    Attributes:
        axes: number of dimensions of the projection
        has_public_images: False if the projection is made from synthetic CT
        is_shared: whether the sites share the noise under a secure sum
        total_noise: standard deviation in the sum of all twins, if each is a site
        test_patients: number of test patients of each class. Only with `privacy.evaluate`.
    """

    axes: int
    has_public_images: bool
    is_shared: bool
    total_noise: float
    test_patients: NotRequired[Sequence[int]]


class PrivacySettings(TypedDict):
    """The scenario's privacy settings, with its `epsilon` stored as `budget`.

    `release` is absent for DP-SGD.
    """

    budget: float | None
    delta: float
    clip: float
    unit: str
    randomness: str
    release: NotRequired[PrivateReleaseInfo]


class PrivacyInfo(PrivacySettings):
    """The settings of DP-SGD, and the plan of each twin that trains."""

    twins: Mapping[str, TwinPrivacyInfo]


class LiveSiteInfo(TypedDict, total=False):
    """A description of a deployed site and its twins. It is empty if the sites are simulated.

    Attributes:
        fingerprint: the fingerprint of the federation terms
        new_studies: studies that start another cycle, in a federation without a last round
    """

    site: str
    twins: Sequence[str]
    fingerprint: str
    new_studies: int | None


class StoredPlanInfo(TypedDict, total=False):
    """The description of a run's plan, written by `Plan.to_plan_info` and read by `PlanInfo`."""

    twins: Mapping[str, Mapping[str, object]]
    edges: Sequence[tuple[str, str, Mapping[str, float]]]
    positions: Mapping[str, Sequence[float]]
    topology: TopologyInfo
    cloud: CloudInfo | None
    incidents: Sequence[IncidentInfo]
    deadline_warnings: Sequence[str]
    round_incidents: Sequence[IncidentInfo]
    predicted: PredictedCost
    model: PlannedModelInfo
    policies: Mapping[str, str]
    data: DatasetInfo
    exchange: bool
    duration: float
    panel: Sequence[str]
    panel_sites: Sequence[str]
    unequal_shares: str
    loss_limit: LossLimit
    source: SourceTaskInfo
    attacks: Mapping[str, Sequence[str]]
    attack_script: Sequence[str]
    robustness: Mapping[str, Sequence[str]]
    secure_aggregation: SecureAggregationInfo
    privacy: PrivacyInfo
