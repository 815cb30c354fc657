"""Define the named federated learning methods as presets for scenario keys.

The twins know nothing about "FedAvg" or "gossip". They follow independent policies: whom to send to
(`partners`), whether there is a server (`cloud`), how to merge models (`aggregator`), and so on.
Users, however, choose and compare methods by name. This module translates in both directions.

Terms:

- A *preset* is a value that a method fills in when the user has not set the key.
- A method's *keys* are the presets that make up the algorithm.
- A method's *conditions* are presets that describe the experiment, such as a frozen backbone. They
  carry over to the methods that it is compared with, so that the comparison is fair. The
  closed-form head is an exception: only `local` and `pooled` inherit it.
- An *optional preset* is one that the method can run without. `load_scenario` drops it if it
  conflicts with another key, and the command prints a note.

For example, three twins train with this scenario:

    method: gossip_lda
    topology: {use: ring, twins: 3}

1. `expand_method` adds the keys `partners: all`, `cloud: null` and `exchange: records`, and the
   conditions `transfer: head` and `knowledge: lda`. Each twin sends its feature statistics to its
   two neighbours.
2. `--method fedavg` calls `switch_method`, which removes the three keys and `knowledge: lda`.
   Expanding again adds `partners: none` and `cloud: fedavg`. The backbone stays frozen. The three
   twins now train the head until it converges, and communicate only with the server.
3. Adding `--set partners=all` enables gossip as well as the server. `identify_method` now returns
   "hybrid", and `describe_overridden_method` warns that the run is no longer FedAvg.

Invariants:

- A preset never overwrites a value that the user wrote, so expanding twice changes nothing.
  `switch_method`, in contrast, removes the user's values for the keys that make up a method.
  A variant's own keys and overrides are applied afterwards, so they always win.
- A method is identified by the effective settings, never by the `method` key.
- A preset stays recognisable (`is_preset`), and carries the file location of the `method` key. An
  error about a preset can therefore point at a line that the user wrote.
- `apply_overrides_keeping_method` never changes the result of `identify_method`.

References:

- `gossip`: Lian et al. 2017, https://arxiv.org/abs/1705.09056
- `gossip_robust`: Allouah et al. 2023, https://arxiv.org/abs/2302.01772
- `fedavg`: McMahan et al. 2017, https://arxiv.org/abs/1602.05629
- `fedprox`: Li et al. 2020, https://arxiv.org/abs/1812.06127
- `scaffold`: Karimireddy et al. 2020, https://arxiv.org/abs/1910.06378
- `fedavgm`: Hsu, Qi and Brown 2019, https://arxiv.org/abs/1909.06335
- `fedadam`: Reddi et al. 2021, https://arxiv.org/abs/2003.00295
- `clustered`: Sattler et al. 2020, https://arxiv.org/abs/1910.01991
- `universal`, `gossip_universal` (RegMean): Jin et al. 2023, https://arxiv.org/abs/2212.09849
- `def_kt`: Li, Li and Varshney 2021, "Decentralized Federated Learning via Mutual Knowledge
  Transfer"
- `fedmd`: Li and Wang 2019, https://arxiv.org/abs/1910.03581

`gossip_lda` is explained in `p2pftl.gossip_lda`, and `gossip_exact` in `policies.exchanges`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.scenario.parsing.error_messages import format_key_path
from p2pftl.scenario.parsing.overrides import (
    apply_overrides,
    remove_value,
    set_value,
)
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath

POLICY_KEYS = ("partners", "cloud", "transfer", "knowledge", "exchange", "aggregator", "algorithm")
DEFINING_KEYS = (*POLICY_KEYS, "pooled")
"""Keys that `identify_method` uses to distinguish methods."""

_FEDPROX_MU = 0.01
_GOSSIP_ONLY_KEYS = ("exchange", "aggregator")
_EXCLUSIVE_KEYS = {"knowledge", "algorithm"}  # a scenario can have only one of them
_SHARED_TRAINING_KEYS = ("optimizer", "reset_optimizer", "steps", "loss")
_OPTIONAL_TRAINING_KEYS = ("steps", "loss", "drift_correction")
_CLOUD_LINK_KEYS = ("wait", "deadline", "links")
_CLOSED_FORM_METHODS = ("gossip_lda", "local", "pooled")
_UNTIL_CONVERGED: dict[KeyPath, object] = {
    ("rounds",): 200,
    ("evaluate", "every"): 5,
    ("stop",): {"metric": "loss", "patience": 3, "min_delta": 0.001},
}
_FIXED_ROUNDS = 30  # minimum number of rounds for a head without early stopping


class _PresetPlace(str):
    """A marker for scenario values that the learning method filled in, rather than the user.

    The marker stays with the value when the document is edited.
    """


class _HeadPresetPlace(_PresetPlace):
    """A marker for the presets with which a trained head replaces the closed-form head."""


@dataclass(frozen=True)
class Method:
    """A federated learning method.

    Attributes:
        summary: a short description, with the paper if there is one
        keys: values of scenario keys that make up the method; policies are given by name
        conditions: further presets, which carry over to the methods that this one is compared with
    """

    summary: str
    keys: Mapping[str, Any]
    conditions: Mapping[str, object] = field(default_factory=dict)

    @property
    def presets(self) -> Mapping[str, object]:
        """The values of all scenario keys that the method sets."""
        return {**self.keys, **self.conditions}

    @property
    def uses_gossip(self) -> bool:
        return bool(self.keys["partners"] != "none")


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
    "fedavg": _no_gossip("federated averaging on a server (McMahan 2017)", "fedavg"),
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


def expand_method(document: Document) -> Document:
    """Fill in the presets of the document's `method`, keeping values that are already set.

    A mapping without `use`, such as `cloud: {every: 2}`, configures the method's policy.

    Raises:
        ScenarioError: E126 if there is no such method
    """
    name = document.value.get("method")
    if name is None:
        return document
    place = document.get_file_location(("method",))
    for key, preset in find_method(name, place).presets.items():
        given = document.value.get(key)
        if key not in document.value:
            document = _set_preset(document, (key,), preset, place)
        elif isinstance(given, dict) and preset is not None:
            entries = preset if isinstance(preset, dict) else {"use": preset}
            for entry in entries.keys() - given.keys():
                document = _set_preset(document, (key, entry), entries[entry], place)
    return document


def is_preset(document: Document, path: KeyPath) -> bool:
    """Return whether the value at `path` is a method's preset rather than user input."""
    return isinstance(document.get_file_location(path), _PresetPlace)


def list_optional_presets(document: Document) -> list[KeyPath]:
    """Return the keys that the learning method filled in by default but does not require."""
    training = document.value.get("training") or {}
    paths: list[KeyPath] = [("training", key) for key in _OPTIONAL_TRAINING_KEYS if key in training]
    return [path for path in paths if is_preset(document, path)]


def find_head_presets(document: Document) -> dict[str, object]:
    """Return the values that `switch_method` chose for training a head, by dotted key."""
    return {
        format_key_path(path): _get_setting(document.value, *path)
        for path, place in document.places.items()
        if isinstance(place, _HeadPresetPlace)
    }


def identify_method(values: Mapping[str, object]) -> str:
    """Infer the name of the federated learning method from a scenario's settings.

    The `method` key is ignored, because other keys may override it. If the server strategy belongs
    to no named method, the strategy's name is returned.
    """
    actual = {key: _get_name(values.get(key)) for key in DEFINING_KEYS}
    gossips = actual["partners"] != "none"
    if actual["pooled"]:
        return "pooled"
    if gossips and actual["cloud"]:
        return "hybrid"
    matches = [
        name
        for name, method in METHODS.items()
        if method.uses_gossip == gossips
        and all(actual[key] == value for key, value in _list_defining_keys(method))
    ]
    fallback = _strip_checksum(actual["cloud"]).rpartition(":")[2]
    # Prefer the most specific match: the settings of scaffold also match fedavg, for example.
    best = max(
        matches, key=lambda name: len(METHODS[name].keys.keys() - {"training"}), default=fallback
    )
    if best in ("fedavg", "fedprox"):  # these two differ only in a training setting
        return "fedprox" if _get_proximal(values) else "fedavg"
    return best


def switch_method(
    document: Document, name: object, place: str, apply_changes: Callable[[Document], Document]
) -> Document:
    """Switch a scenario to another method while keeping the experimental conditions.

    The data, model, training and link settings are kept. The keys of the old method are removed, as
    are keys that do not apply to the new method.

    In a `gossip_lda` scenario, a competing method trains its head to convergence. It would be the
    same classifier if it kept the closed-form head, and a weak one if it kept the few rounds.

    Args:
        place: the file location or option that requests the new method, for error messages
        apply_changes: applies the variant's own keys and the overrides, and expands the method

    Raises:
        ScenarioError: E126 if there is no such method
    """
    document = expand_method(document)
    switched = _replace_method_keys(document, name, place)
    # A run's saved scenario has no presets, so its exchange shows where the head came from.
    has_inherited_head = document.value.get("method") == "gossip_lda" or _has_records(
        document.value
    )
    if name in _CLOSED_FORM_METHODS or not has_inherited_head:
        return apply_changes(switched)
    trained = remove_value(switched, ("knowledge",))
    # The right presets depend on the user's changes, so try these first.
    wanted = apply_changes(_set_head_presets(trained, _UNTIL_CONVERGED, place)).value
    if _get_name(wanted.get("knowledge")) == "lda":
        return apply_changes(switched)
    presets = _choose_head_presets(wanted, document.value.get("rounds"))
    changed = apply_changes(_set_head_presets(trained, presets, place))
    # An override such as `training={lr: 0.1}` replaces a whole section, including its presets.
    lost = {
        path: value
        for path, value in presets.items()
        if isinstance(changed.value.get(path[0]), dict)
        and _get_setting(changed.value, *path) is None
    }
    return _set_head_presets(changed, lost, place)


def _choose_head_presets(values: Mapping[str, object], rounds: object) -> dict[KeyPath, object]:
    """Return the loss and schedule with which a trained head can compete with a closed-form one.

    Args:
        values: the settings with `_UNTIL_CONVERGED` and the user's changes, not yet validated
        rounds: the number of rounds before the switch
    """
    if _get_name(values.get("transfer")) != "head":
        return {}
    presets: dict[KeyPath, object] = {}
    is_private = values.get("privacy") is not None
    has_plain_loss = _get_setting(values, "training", "loss") in (None, "cross_entropy")
    if has_plain_loss and not is_private:
        presets["training", "loss"] = "balanced"  # equal class priors, like the closed-form head
    can_stop = not (is_private or values.get("fine_tune"))
    if can_stop and values["stop"] is not None:
        return presets | _UNTIL_CONVERGED
    if isinstance(rounds, int) and rounds < _FIXED_ROUNDS:
        presets[("rounds",)] = _FIXED_ROUNDS
    return presets


def _set_head_presets(
    document: Document, presets: Mapping[KeyPath, object], place: str
) -> Document:
    for path, value in presets.items():
        preset = Document(value, {(): _HeadPresetPlace(place)}, {})
        document = set_value(document, path, preset, place)
    return document


def _replace_method_keys(document: Document, name: object, place: str) -> Document:
    """Set `method` in an expanded document, and remove the keys that contradict it."""
    method = find_method(name, place)
    if identify_method(document.value) != name:
        for path in list(_list_replaced_keys(document.value, method)):
            document = remove_value(document, path)
    document = set_value(document, ("method",), Document(name, {(): place}, {}), place)
    # Remove leftover keys that would turn the new method into another one.
    if _get_name(document.value.get("algorithm")) not in (None, "scaffold"):
        document = remove_value(document, ("algorithm",))
    if name == "fedavg":
        document = remove_value(document, ("training", "proximal"))
    other = METHODS[identify_method(expand_method(document).value)]
    for key in (key for key in POLICY_KEYS if key in other.keys and key not in method.keys):
        document = remove_value(document, (key,))
    return document


def apply_overrides_keeping_method(document: Document, overrides: Sequence[str]) -> Document:
    """Apply only the KEY=VALUE overrides that do not change the scenario's method.

    This lets one list of overrides serve all methods of a comparison: `cloud.every=2` is skipped if
    there is no cloud, and `partners=all` does not add gossip to FedAvg.
    """
    document = expand_method(document)
    name = identify_method(document.value)
    gossips = _get_name(document.value["partners"]) != "none"
    for text in overrides:
        section, _, key = text.partition("=")[0].strip().partition(".")
        is_off = _get_name(document.value.get(section)) in (None, "none")
        if (
            section == "method"
            or (section in _GOSSIP_ONLY_KEYS and not gossips)
            or (section in POLICY_KEYS and key not in ("", "use") and is_off)
        ):
            continue
        changed = expand_method(apply_overrides(document, [text]))
        if identify_method(changed.value) == name:
            document = changed
    return document


def describe_method(values: Mapping[str, object]) -> str:
    """Format the name of a scenario's method together with its defining settings."""
    name = identify_method(values)
    keys = [key for key in METHODS.get(name, METHODS["fedavg"]).keys if key in DEFINING_KEYS]
    return f"{name} ({', '.join(_format_key(values, key) for key in keys)})"


def list_unequal_settings(
    values: Mapping[str, object], other: Mapping[str, object]
) -> tuple[str, ...]:
    """Describe the differences, other than the method, that could bias a comparison.

    Args:
        values: a scenario's settings including defaults, as returned by `dump_method`
    """
    own = _get_shared_settings(values)
    others = _get_shared_settings(other)
    return tuple(
        f"has {key} {_strip_checksum(value)} instead of {_strip_checksum(others[key])}"
        for key, value in own.items()
        if others.get(key, value) != value
    )


def _get_shared_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that should be equal when two methods are compared."""
    name = identify_method(values)
    method = METHODS.get(name, METHODS["fedavg"])
    settings = {
        "transfer": _get_name(values["transfer"]),
        **{f"training.{key}": values["training"].get(key) for key in _SHARED_TRAINING_KEYS},
    }
    if name != "fedprox":
        settings["training.proximal"] = _get_proximal(values)
    if values["cloud"] and not method.uses_gossip:
        settings["cloud.every"] = values["cloud"]["every"]
    if values["cloud"] or method.uses_gossip:
        settings["cloud.fraction"] = (values["cloud"] or {}).get("fraction", 1.0)
        settings["secure_aggregation"] = "on" if values["secure_aggregation"] else "off"
        settings["training.drift_correction"] = values["training"]["drift_correction"]
        for key in ("exchange", "aggregator"):
            if key not in method.keys:
                settings[key] = _get_name(values[key]) or "none"
    return settings


def describe_overridden_method(values: Mapping[str, Any]) -> str:
    """Return a warning if explicit keys turn `method` into another method, else ""."""
    name = values.get("method")
    actual = identify_method(values)
    if name is None or name == actual:
        return ""
    presets = (METHODS[name].keys, METHODS.get(actual, METHODS[name]).keys)
    keys = [key for key in DEFINING_KEYS if presets[0].get(key) != presets[1].get(key)]
    given = ", ".join(_format_key(values, key) for key in keys or ["cloud"])
    if {name, actual} == {"fedavg", "fedprox"}:
        given = f"training.proximal: {_get_proximal(values)}"
    return (
        f"method: {name} is overridden by {given}, so this is {actual}; remove the overriding keys"
        " (the option --method ignores those in the file)"
    )


def describe_untrained_method(values: Mapping[str, object]) -> str:
    """Return a note if a method that normally trains has the closed-form head, else ""."""
    name = identify_method(values)
    if name in _CLOSED_FORM_METHODS or _get_name(values["knowledge"]) != "lda":
        return ""
    return (
        f"{name} does not train the head, because knowledge: lda computes it in closed form;"
        " set knowledge: null to train it"
    )


def _list_defining_keys(method: Method) -> Iterator[tuple[str, object]]:
    """Yield the (key, value) pairs that identify a method.

    `partners` is excluded, because any choice of partners counts as gossip.
    """
    for key, value in method.keys.items():
        if key in DEFINING_KEYS and key != "partners":
            yield key, value


def _list_replaced_keys(values: Mapping[str, object], new: Method) -> Iterator[KeyPath]:
    """Yield the paths of the keys to remove when the method changes to `new`."""
    old = METHODS.get(identify_method(values), METHODS["fedavg"])
    exchanges = new.uses_gossip or new.keys["cloud"] is not None
    # First the top-level keys, which are removed whole.
    dropped = {"pooled", *new.keys}
    if exchanges:  # `local` and `pooled` keep the head and trained layers of the old method
        dropped |= old.keys.keys()
    if not new.uses_gossip:
        dropped |= set(_GOSSIP_ONLY_KEYS)
        # The old method's exchange also calibrates the head.
        if not exchanges and (old.conditions or _has_records(values)):
            dropped.remove("exchange")
        if exchanges and _get_name(values.get("knowledge")) != "lda":
            dropped |= {"knowledge", "algorithm"}
    if new.presets.keys() & _EXCLUSIVE_KEYS:
        dropped |= _EXCLUSIVE_KEYS - new.presets.keys()
    if old.keys["partners"] == new.keys["partners"] == "all":
        dropped.discard("partners")
    dropped |= {key for key, name in new.conditions.items() if _get_name(values.get(key)) != name}
    yield from ((key,) for key in dropped - {"training", "cloud"})
    # In `training`, remove only the keys that belong to one of the two methods.
    required = new.keys.get("training", {}).keys() - _OPTIONAL_TRAINING_KEYS
    if _get_proximal(values):  # any nonzero weight suits FedProx
        required.discard("proximal")
    yield from (("training", key) for key in required)
    for key in ("drift_correction", "proximal"):
        if key in old.keys.get("training", ()):
            yield ("training", key)
    if "optimizer" in new.keys.get("training", ()):
        yield ("training", "optimizer_args")
    # If the new method also has a cloud, keep the cloud's connection settings.
    cloud = values.get("cloud")
    if new.keys["cloud"] is not None and isinstance(cloud, dict):
        # A hybrid uploads seldom because it also gossips; SCAFFOLD needs every round.
        keeps_period = not (old.uses_gossip or new.uses_gossip or new.keys.keys() & _EXCLUSIVE_KEYS)
        kept: tuple[str, ...] = (*_CLOUD_LINK_KEYS, "every") if keeps_period else _CLOUD_LINK_KEYS
        if not (new.uses_gossip or new.conditions or new.keys["cloud"] == "clustered"):
            kept = (*kept, "fraction")
        yield from (("cloud", key) for key in cloud if key not in kept)
    else:
        yield ("cloud",)


def _set_preset(document: Document, path: KeyPath, value: object, place: str) -> Document:
    return set_value(document, path, Document(value, {(): _PresetPlace(place)}, {}), place)


def _get_proximal(values: Mapping[str, object]) -> object:
    training = values.get("training")
    return training.get("proximal", 0.0) if isinstance(training, dict) else 0.0


def _has_records(values: Mapping[str, object]) -> bool:
    return _get_name(values.get("exchange")) == "records"


def _get_setting(value: object, *path: str | int) -> object:
    """Return the value at a key path, or None if it is not set."""
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _get_name(value: object) -> object:
    return value.get("use") if isinstance(value, dict) else value


def _format_key(values: Mapping[str, object], key: str) -> str:
    name = _get_name(values.get(key))
    if name is None:
        return f"{key}: null"
    if name is True:
        return f"{key}: true"
    return f"{key}: {_strip_checksum(name)}"


def _strip_checksum(name: object) -> str:
    """Shorten FILE:CLASS@sha256:HASH to FILE:CLASS."""
    return str(name).partition("@")[0]
