"""Define the named federated learning methods as presets for scenario keys.

The twins know nothing about "FedAvg" or "gossip". They follow independent policies: whom to send to
(`partners`), whether there is a server (`cloud`), how to merge models (`aggregator`), and so on.
A method's name stands for *presets*: values for the keys on which the user is silent.

- `fill_presets` adds the presets, after all layers of settings (see `p2pftl.scenario.load`).
- `switch_method` lets a later layer name another method. It removes the earlier keys that
  configure the old method, such as `cloud: {every: 3}` when `hybrid` becomes `gossip`.
- `find_method_conflict` refuses keys that make the method another one, such as `partners: all`
  with `fedavg`. Any other policy may be swapped, and `describe_method` names it.

References:

- `gossip`: Lian et al. 2017, https://arxiv.org/abs/1705.09056
- `gossip_robust`: Allouah et al. 2023, https://arxiv.org/abs/2302.01772
- `fedavg`: McMahan et al. 2017, https://arxiv.org/abs/1602.05629
- `fedprox`: Li et al. 2020, https://arxiv.org/abs/1812.06127
- `scaffold`: Karimireddy et al. 2020, https://arxiv.org/abs/1910.06378
- `fedavgm`: Hsu, Qi and Brown 2019, https://arxiv.org/abs/1909.06335
- `fedadam`: Reddi et al. 2021, https://arxiv.org/abs/2003.00295
- `fedbuff`: Nguyen et al. 2022, https://arxiv.org/abs/2106.06639
- `clustered`: Sattler et al. 2020, https://arxiv.org/abs/1910.01991
- `universal`, `gossip_universal` (RegMean): Jin et al. 2023, https://arxiv.org/abs/2212.09849
- `def_kt`: Li, Li and Varshney 2021, "Decentralized Federated Learning via Mutual Knowledge
  Transfer"
- `fedmd`: Li and Wang 2019, https://arxiv.org/abs/1910.03581

`gossip_lda` is explained in `p2pftl.gossip_lda`, and `gossip_exact` in `policies.exchanges`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.core.plugins.registry import get_policy_name
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.scenario.parsing.error_messages import format_key_path
from p2pftl.scenario.parsing.overrides import (
    get_value,
    list_settings,
    remove_value,
    set_value,
)
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath

DEFAULT_METHOD = "gossip"
CUSTOM_METHOD = "custom"
"""The name in the results of a scenario without `method` that has a server, or no gossip."""

POLICY_KEYS = ("partners", "cloud", "transfer", "knowledge", "exchange", "aggregator", "algorithm")
CLOSED_FORM_METHODS = ("gossip_lda", "local", "pooled")

# The keys in which methods differ, with the policy of a method that has no preset for them.
_DEFAULT_POLICIES: Mapping[str, object] = {
    "pooled": False,
    "partners": "all",
    "cloud": None,
    "transfer": "full",
    "knowledge": None,
    "exchange": None,
    "aggregator": "weighted_mean",
    "algorithm": None,
    "training.proximal": False,
    "pace": "synchronous",
    "mixing": "metropolis",
    "codec": "dense",
}
_LAYOUT_KEYS = ("pooled", "partners", "cloud")  # on or off, they decide who talks to whom
_DEFINING_KEYS = ("cloud", "knowledge", "exchange", "algorithm", "training.proximal")
_GOSSIP_ONLY_KEYS = ("exchange", "aggregator")
_CLOUD_SECTION_KEYS = ("every", "wait", "deadline", "links", "fraction")  # for any strategy
_OPTIONAL_TRAINING_KEYS = ("steps", "loss", "drift_correction")
_OFF = (None, False, "none")
_MISSING = object()

ADAM_RATE = 0.001
OPTIMIZER_RATES = {
    "adadelta": 1.0,
    "adafactor": 0.01,
    "adagrad": 0.01,
    "adamax": 0.002,
    "asgd": 0.01,
    "lbfgs": 1.0,
    "nadam": 0.002,
    "rmsprop": 0.01,
    "rprop": 0.01,
}
"""PyTorch's default rates that are not Adam's. A scenario is loaded without importing PyTorch."""

_FEDPROX_MU = 0.01
_HEAD_STEPS = 5
_HEAD_SGD_RATE = 0.3
_HEAD_ADAPTIVE_RATE = 0.01
_HEAD_MAX_ROUNDS = 200
_HEAD_FIXED_ROUNDS = 30  # without early stopping
_HEAD_STOP = {"metric": "loss", "patience": 3, "min_delta": 0.001}


class _PresetPlace(str):
    """A location that marks a value as a preset. It is the location of the key `method`."""


class _HeadPresetPlace(_PresetPlace):
    """A location that marks a preset with which a trained head replaces the closed-form head."""


@dataclass(frozen=True)
class Method:
    """A federated learning method.

    Attributes:
        summary: a short description, with the paper if there is one
        keys: presets that make up the algorithm; policies are given by name
        conditions: presets that describe the experiment, such as a frozen backbone. They carry
            over to the methods that this one is compared with, except for the closed-form head.
    """

    summary: str
    keys: Mapping[str, Any]
    conditions: Mapping[str, object] = field(default_factory=dict)

    @property
    def presets(self) -> dict[str, object]:
        """The values of all scenario keys that the method sets."""
        return {**self.keys, **self.conditions}

    @property
    def uses_gossip(self) -> bool:
        return bool(self.keys["partners"] != "none")

    def get_policy(self, key: str) -> object:
        """Return the name of the method's policy for a key, or whether a numeric key is on."""
        return _name_policy(get_value(self.presets, _split(key), _DEFAULT_POLICIES.get(key, 0)))


def _gossip(summary: str, **keys: object) -> Method:
    return Method(summary, {"partners": "all", "cloud": None, **keys})


def _no_gossip(summary: str, cloud: str | None, **keys: object) -> Method:
    return Method(summary, {"partners": "none", "cloud": cloud, **keys})


METHODS = {
    "gossip": _gossip("decentralised averaging with neighbours, no server"),
    "gossip_lda": Method(
        "a closed-form head on frozen features, with a weight for each peer, without a server",
        {"partners": "all", "cloud": None, "exchange": "records"},
        {"transfer": "head", "knowledge": "lda"},
    ),
    "gossip_exact": _gossip(
        "the exact mean over a spanning tree",
        exchange="tree",
        training={"drift_correction": 0.5},
    ),
    "gossip_robust": Method(
        "gossip that tolerates an attacker under label skew (Allouah 2023)",
        {"partners": "all", "cloud": None, "aggregator": "nnm"},
        {"training": {"steps": 5, "loss": "balanced"}},  # so that honest models stay alike
    ),
    "hybrid": _gossip("gossip plus a FedAvg server", cloud="fedavg"),
    "fedavg": _no_gossip(
        "federated averaging on a server (McMahan 2017)", "fedavg", training={"proximal": 0.0}
    ),
    "fedprox": _no_gossip(
        "FedAvg with a proximal term (Li 2020)", "fedavg", training={"proximal": _FEDPROX_MU}
    ),
    "scaffold": _no_gossip(
        "FedAvg with control variates (Karimireddy 2020)",
        "fedavg",
        algorithm="scaffold",
        training={"optimizer": "sgd", "reset_optimizer": True},
    ),
    "fedavgm": _no_gossip("FedAvg with server momentum (Hsu 2019)", "fedavgm"),
    "fedadam": _no_gossip("FedAvg with Adam on the server (Reddi 2021)", "fedadam"),
    "fedbuff": _no_gossip(
        "an asynchronous server with a buffer (Nguyen 2022)", "fedbuff", pace="asynchronous"
    ),
    "clustered": _no_gossip("clustered federated learning (Sattler 2020)", "clustered"),
    "universal": Method(
        "local models merged by RegMean through a server (Jin 2023)",
        {"partners": "none", "cloud": "fedavg", "knowledge": "regmean"},
        {"transfer": "shared_blocks"},
    ),
    "gossip_universal": Method(
        "local models merged by RegMean over a spanning tree (Jin 2023)",
        {"partners": "all", "cloud": None, "exchange": "tree", "knowledge": "regmean"},
        {"transfer": "shared_blocks"},
    ),
    "def_kt": _gossip(
        "mutual learning in pairs (Li 2021)",
        partners="pairs",
        knowledge="mutual",
        aggregator="keep_own",
    ),
    "fedmd": _gossip(
        "distillation from predictions on public images, so networks may differ (Li 2019)",
        knowledge="predictions",
    ),
    "local": _no_gossip("local-only baseline: every twin trains on its own data", None),
    "pooled": _no_gossip("centralised training on the data of all twins", None, pooled=True),
}


def find_method(name: object, where: str) -> Method:
    """Return the federated learning method with the given name.

    Raises:
        ScenarioError: E126 if there is no such method
    """
    if not isinstance(name, str) or name not in METHODS:
        fix = suggest_name(str(name), METHODS)
        raise ScenarioError(
            codes.UNKNOWN_POLICY, f"there is no method {name}", where=where, fix=fix
        )
    return METHODS[name]


def switch_method(
    document: Document, name: str, overridden: Collection[KeyPath]
) -> tuple[Document, list[str]]:
    """Remove the keys of a document that configure its method, and do not suit the method `name`.

    The data, model, training and link settings stay. So does a policy that the user has swapped,
    unless the new method is defined by its own policy for that key.

    Args:
        overridden: the keys that a layer above the file has set. Their policies count as swapped
            even if they are those of the old method, as with `--set knowledge=lda`.

    Returns:
        The document, and the dotted keys that were removed from it.
    """
    old_name = document.value.get("method") or DEFAULT_METHOD
    old = find_method(old_name, document.get_file_location(("method",)))
    paths = list(_list_unsuitable_keys(document.value, old, METHODS[name], overridden))
    if name in CLOSED_FORM_METHODS and _has_closed_form_head(document.value, old):
        paths = [path for path in paths if path[0] not in ("knowledge", "exchange")]
    removed = [format_key_path(path) for path in paths if get_value(document.value, path)]
    for path in paths:
        document = remove_value(document, path)
    return document, removed


def _has_closed_form_head(values: Mapping[str, object], method: Method) -> bool:
    head = (_read_policy(values, key, method) for key in ("knowledge", "exchange"))
    return tuple(head) == ("lda", "records")


def _list_unsuitable_keys(
    values: Mapping[str, Any], old: Method, new: Method, overridden: Collection[KeyPath]
) -> Iterator[KeyPath]:
    """Yield the paths of the keys to remove when the method changes from `old` to `new`."""
    for key in _DEFAULT_POLICIES:
        value = get_value(values, _split(key), _MISSING)
        if value is _MISSING or _suits_method(key, value, old, new, _split(key) in overridden):
            continue
        if key == "cloud" and new.keys["cloud"] and isinstance(value, dict):
            yield from (("cloud", entry) for entry in value if entry not in _CLOUD_SECTION_KEYS)
        else:
            yield _split(key)
    if old.uses_gossip and old.keys["cloud"] and not new.uses_gossip and new.keys["cloud"]:
        yield ("cloud", "every")  # a hybrid uploads seldom because it also gossips
    drift = ("training", "drift_correction")
    if get_value(old.keys, drift) and get_value(values, drift) and not get_value(new.keys, drift):
        yield drift


def _suits_method(key: str, value: object, old: Method, new: Method, is_overridden: bool) -> bool:
    """Return whether a value that was stated for the method `old` also holds for `new`."""
    if key in _GOSSIP_ONLY_KEYS and not new.uses_gossip:
        return False
    has_preset = get_value(new.presets, _split(key), _MISSING) is not _MISSING
    if key == "transfer" and not has_preset:  # a condition of the experiment
        return True
    before = old.get_policy(key)
    after = new.get_policy(key)
    if isinstance(value, dict) and "use" not in value:  # it configures the method's own policy
        return after not in _OFF and before in (after, *_OFF)
    stated = _name_policy(value)
    if key in _LAYOUT_KEYS or has_preset:
        if (stated in _OFF) != (after in _OFF):
            return False
        if key in _DEFINING_KEYS and before != after:
            return stated == after
    return is_overridden or stated != before or stated == after


def fill_presets(
    document: Document, earlier: Sequence[str], *, keeps_rounds: bool, has_rival: bool = False
) -> Document:
    """Fill in the presets of the document's `method`, where the document has no value.

    A mapping without `use`, such as `cloud: {every: 2}`, configures the method's policy.

    Args:
        earlier: the methods that this one has replaced, whose conditions it inherits
        keeps_rounds: whether `rounds` also holds for a head that replaces the closed-form head.
            The file's rounds do not, because they count the few exchanges of statistics.
        has_rival: whether the run is compared with one that has the closed-form head

    Raises:
        ScenarioError: E126 if there is no such method
    """
    name = document.value.get("method")
    place = document.get_file_location(("method",))
    method = find_method(DEFAULT_METHOD if name is None else name, place)
    document = _fill(document, method.presets if name else {}, _PresetPlace(place))
    for other in reversed(earlier):
        conditions = dict(METHODS[other].conditions)
        conditions.pop("knowledge", None)
        if other == "gossip_lda" and name in CLOSED_FORM_METHODS:
            conditions |= {"knowledge": "lda", "exchange": "records"}
        document = _fill(document, conditions, _PresetPlace(place))
    trains_head = (
        _read_policy(document.value, "transfer", method) == "head"
        and _read_policy(document.value, "knowledge", method) != "lda"
    )
    if not (trains_head and (has_rival or "gossip_lda" in earlier)):
        return _fill_learning_rate(document)
    presets = _choose_head_presets(document)
    rounds = document.value.get("rounds")
    if "gossip_lda" not in earlier:  # the rounds were stated for a trained head
        presets = {"training": presets["training"]}
    elif not keeps_rounds and isinstance(rounds, int) and rounds < presets["rounds"]:
        document = remove_value(document, ("rounds",))
    return _fill(document, presets, _HeadPresetPlace(place))


def _fill_learning_rate(document: Document) -> Document:
    """Give an optimizer other than SGD its own default rate, since that of SGD is far too high."""
    path = ("training", "optimizer")
    optimizer = str(get_value(document.value, path, "sgd")).lower()
    if optimizer == "sgd":
        return document
    rate = OPTIMIZER_RATES.get(optimizer, ADAM_RATE)
    return _fill(document, {"training": {"lr": rate}}, document.get_file_location(path))


def _choose_head_presets(document: Document) -> dict[str, Any]:
    """Return the training with which a trained head can compete with a closed-form one.

    Every twin takes the same number of steps, and SGD has no momentum. Otherwise the largest sites
    overfit their own classes in each round. `p2pftl compare` chooses the loss and the learning
    rate for the data.
    """
    values = document.value
    optimizer = ("training", "optimizer")
    training: dict[str, object] = {}
    if not _is_stated(document, ("training", "epochs")):
        training["steps"] = _HEAD_STEPS
    if _is_stated(document, optimizer) and str(get_value(values, optimizer)).lower() != "sgd":
        training["lr"] = _HEAD_ADAPTIVE_RATE
    elif get_value(values, ("training", "function")) is None:
        training |= {"momentum": 0.0, "lr": _HEAD_SGD_RATE}
    is_private = values.get("privacy") is not None
    if not is_private:
        training["loss"] = "balanced"  # equal class priors, like the closed-form head
    cannot_stop = is_private or get_value(values, ("data", "validation")) == 0
    if cannot_stop or values.get("fine_tune") or values.get("stop", _MISSING) is None:
        return {"training": training, "rounds": _HEAD_FIXED_ROUNDS}
    schedule = {"rounds": _HEAD_MAX_ROUNDS, "evaluate": {"every": 5}, "stop": _HEAD_STOP}
    return {"training": training, **schedule}


def _fill(document: Document, presets: dict[str, Any], place: str) -> Document:
    """Return the document with each of the presets for which it has no value."""
    for path, preset, _ in list_settings(Document(presets, {(): place}, {})):
        stated = get_value(document.value, path)
        if isinstance(stated, dict) and preset.value is not None:
            path = (*path, "use")
        section = get_value(document.value, path[:-1], {})
        if isinstance(section, dict) and not _is_stated(document, path):
            document = set_value(document, path, preset, place)
    return document


def _is_stated(document: Document, path: KeyPath) -> bool:
    return get_value(document.value, path, _MISSING) is not _MISSING


def is_preset(document: Document, path: KeyPath) -> bool:
    """Return whether the value at `path` is a method's preset rather than user input."""
    return isinstance(document.get_file_location(path), _PresetPlace)


def list_optional_presets(document: Document) -> list[KeyPath]:
    """Return the keys that the learning method filled in by default but does not require."""
    training = document.value.get("training") or {}
    paths: list[KeyPath] = [("training", key) for key in _OPTIONAL_TRAINING_KEYS if key in training]
    return [path for path in paths if is_preset(document, path)]


def find_head_presets(document: Document) -> dict[str, object]:
    """Return the values that `fill_presets` chose for training a head, by dotted key."""
    values = {
        format_key_path(path): get_value(document.value, path)
        for path, place in document.places.items()
        if isinstance(place, _HeadPresetPlace)
    }
    return {key: value for key, value in values.items() if not isinstance(value, dict)}


def find_method_conflict(scenario: Any) -> Conflict | None:
    """Return a conflict if the keys of a `Scenario` describe another method better than its own."""
    name = scenario.method
    if name is None:
        return None
    policies = _list_policies(scenario)

    def list_differences(other: str) -> list[str]:
        method = METHODS[other]
        keys = list(_DEFINING_KEYS)
        if "aggregator" in method.keys or "aggregator" in METHODS[name].keys:
            keys.append("aggregator")
        return [key for key in keys if policies[key] != method.get_policy(key)]

    same_layout = [other for other in METHODS if not _list_layout_changes(policies, other)]
    # With equally many differences, the named method wins: the user has swapped a policy.
    nearest = min(
        same_layout or ["pooled"], key=lambda other: (len(list_differences(other)), other != name)
    )
    if nearest == name:
        return None
    changes = [key for key in list_differences(name) if key not in list_differences(nearest)]
    key = (_list_layout_changes(policies, name) or changes or ["pooled"])[0]
    problem = f"this setting makes the method {nearest}, but the method is {name}"
    return Conflict(key, problem, f"choose the method {nearest}, or remove {key}", key=True)


def _list_layout_changes(policies: Mapping[str, object], name: str) -> list[str]:
    """Return the keys that are on in a scenario and off in a method, or the other way round."""
    method = METHODS[name]
    return [
        key for key in _LAYOUT_KEYS if (policies[key] in _OFF) != (method.get_policy(key) in _OFF)
    ]


def name_method(scenario: Any) -> str:
    """Return the method of a `Scenario`, or the name that its results carry if it has none."""
    if scenario.method is not None:
        return str(scenario.method)
    is_custom = _list_layout_changes(_list_policies(scenario), DEFAULT_METHOD)
    return CUSTOM_METHOD if is_custom else DEFAULT_METHOD


def list_swapped_policies(scenario: Any) -> dict[str, str]:
    """Return the names of a `Scenario`'s policies that are not those of its method, by key."""
    method = METHODS[scenario.method or DEFAULT_METHOD]
    return {
        key: {None: "none", False: "off", True: "on"}.get(policy, str(policy))  # type: ignore[call-overload]
        for key, policy in _list_policies(scenario).items()
        if policy != method.get_policy(key)
    }


def describe_method(scenario: Any) -> str:
    """Format a `Scenario`'s method with its swapped policies, as in "gossip (aggregator: krum)"."""
    swapped = ", ".join(f"{key}: {name}" for key, name in list_swapped_policies(scenario).items())
    return f"{name_method(scenario)} ({swapped})" if swapped else name_method(scenario)


def _list_policies(scenario: Any) -> dict[str, object]:
    """Return a `Scenario`'s value for each key of `_DEFAULT_POLICIES`, and its drift correction."""
    switches = {
        "pooled": scenario.pooled,
        "training.proximal": scenario.training.proximal > 0,
        "training.drift_correction": scenario.training.drift_correction > 0,
    }
    policies = {key: getattr(scenario, key) for key in _DEFAULT_POLICIES if key not in switches}
    policies["cloud"] = scenario.cloud and scenario.cloud.coordinator
    names = {key: policy and get_policy_name(policy) for key, policy in policies.items()}
    return names | switches


def _read_policy(values: Mapping[str, object], key: str, method: Method) -> object:
    """Return the name of the policy that a document with the given method has for a key."""
    value = values.get(key, {})
    if isinstance(value, dict) and "use" not in value:
        return method.get_policy(key)
    return _name_policy(value)


def _name_policy(value: object) -> object:
    """Return the name of the policy in a document's value. A number only counts as on or off."""
    if isinstance(value, int | float):
        return bool(value)
    return value.get("use") if isinstance(value, dict) else value


def _split(key: str) -> KeyPath:
    return tuple(key.split("."))
