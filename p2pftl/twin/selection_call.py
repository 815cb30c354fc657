"""Call a twin's `Selection` with what the twin knows, and check what it returns."""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from numbers import Real
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.metrics import count_scored_images
from p2pftl.core.params import Vector, scatter_ranges
from p2pftl.core.plugins.user_errors import explain_user_errors
from p2pftl.core.utils.state_codec import join_byte_chunks, pack_state, unpack_state
from p2pftl.learning.interfaces import FORWARD_COST
from p2pftl.learning.torch_setup import use_threads
from p2pftl.topology.edge_weights import TOLERANCE
from p2pftl.twin.interfaces import DeviceStatus, WeightedUpdate
from p2pftl.twin.jobs import drop_non_finite_scores
from p2pftl.twin.peer_state import NOTES_PER_TWIN, PeerState, is_valid_note
from p2pftl.twin.selection import HeldModel, Neighbour, PeerView, Selection, Split

if TYPE_CHECKING:
    from p2pftl.twin.twin import Twin

_KEY = "partners"


class SelectionCall:
    """One call of the policy at the time `t`. Both methods return only the weights above 0.

    Args:
        speed: the twin's compute speed
        updates: the models that have arrived

    Raises:
        ScenarioError: E140 if the policy fails, or breaks a rule of `Selection`
    """

    def __init__(
        self,
        twin: Twin,
        state: PeerState,
        t: float,
        speed: float,
        updates: Sequence[WeightedUpdate] = (),
    ) -> None:
        assert isinstance(twin.settings.partners, Selection)
        self._policy = twin.settings.partners
        self._twin = twin
        self._state = state
        self._t = t
        self._speed = speed
        self._round = twin.get_round().number
        self._updates = {update.sender: update for update in updates}
        self._scores: dict[tuple[str, Split], Mapping[str, Any]] = {}

    def plan(self) -> dict[str, float]:
        view = self._build_view("plan")
        names = [peer.name for peer in view.neighbours]
        return self._call("plan", lambda: self._policy.plan(view), names, "a neighbour")

    def weigh(self) -> dict[str, float]:
        view = self._build_view("weigh")
        weights = {name: update.weight for name, update in self._updates.items()}
        kind = "a neighbour whose model has arrived"
        return self._call("weigh", lambda: self._policy.weigh(view, weights), self._updates, kind)

    def _call(
        self, method: str, call: Callable[[], object], allowed: Collection[str], kind: str
    ) -> dict[str, float]:
        with explain_user_errors(_KEY):
            weights = call()
        self._keep_state()
        start = f"`{method}` of {self._twin.name} in round {self._round + 1}"
        if not isinstance(weights, Mapping):
            raise _refuse(f"{start} returns no dictionary", "return {name: weight, ...}")
        for name, weight in weights.items():
            if name not in allowed:
                fix = f"choose among {', '.join([*allowed][:8])}"
                if name == self._twin.name:
                    fix = "leave out the twin itself: it keeps what is left of 1"
                raise _refuse(f"{start} names {name!a:.70}, which is not {kind}", fix)
            if not isinstance(weight, Real):
                problem = f"{start} gives {name} a weight of the type {type(weight).__name__}"
                raise _refuse(problem, "convert it with float()")
            if not float(weight) >= 0:
                problem = f"{start} gives {name} a weight that is negative or not a number"
                raise _refuse(problem, "use weights from 0 to 1")
        if (total := math.fsum(weights.values())) > 1 + TOLERANCE:
            problem = f"{start} returns weights that add up to {total:.7g}"
            raise _refuse(problem, "let them add up to at most 1; the twin keeps the rest")
        return {str(name): float(weights[name]) for name in sorted(weights) if weights[name]}

    def _keep_state(self) -> None:
        """Store the policy's values as a checkpoint would, so that a resume changes nothing."""
        state = self._state
        for key, value in state.policy_state.items():
            for kind in _list_foreign_types((key, value)):
                problem = f"view.state[{key!a:.40}] cannot be saved: it holds a {kind.__name__}"
                fix = "keep numbers, strings and NumPy arrays, in a plain dict, list, tuple or set"
                raise _refuse(problem, fix)
        try:
            note = {key: float(value) for key, value in state.note.items()}
        except (TypeError, ValueError) as error:
            raise _refuse("view.note cannot be sent", "keep only numbers in it") from error
        try:
            if state.policy_state:
                state.policy_state = unpack_state(join_byte_chunks(pack_state(state.policy_state)))
        except (TypeError, ValueError) as error:  # such as a set that cannot be sorted
            raise _refuse("view.state cannot be saved", "keep simpler values in it") from error
        if not is_valid_note(note, twins := len(self._twin.settings.everyone)):
            fix = f"give it at most {NOTES_PER_TWIN * twins} finite numbers, with short names"
            raise _refuse("view.note cannot be sent", fix)
        state.note = note

    def _build_view(self, method: str) -> PeerView:
        twin = self._twin
        models = HeldModel(self._read_model, self._score_model)
        # After skipping rounds, a model may come from a neighbour of an earlier round.
        names = {*twin.topology.in_neighbours(twin.name, self._round), *self._updates}
        members = sorted(filter(twin.keys.has_public_keys, names))
        return PeerView(
            twin.name,
            self._round,
            [self._describe_neighbour(name, models) for name in members],
            twin.get_round().training_samples,
            twin.device_link.device_status if twin.device_link else DeviceStatus(),
            self._state.policy_state,
            self._state.note,
            models,
            (twin.settings.seed, f"selection {method}"),
        )

    def _describe_neighbour(self, name: str, models: HeldModel) -> Neighbour:
        contact = self._state.get_contact(name)
        told = [round for round in contact.notes if round <= self._round]
        return Neighbour(
            name,
            self._twin.topology.get_edge(name, self._twin.name, self._round),
            contact.device,
            contact.estimate_latency(),
            self._t - contact.heard_at,
            self._updates[name].samples if name in self._updates else contact.samples,
            dict(contact.notes[max(told)]) if told else {},
            models,
        )

    def _read_model(self, name: str) -> Vector:
        if not self._policy.uses_patients:
            problem = "the policy reads or scores a model, which depends on patients"
            raise _refuse(problem, "add `uses_patients = True` to its class")
        if name == self._twin.name:
            vector = self._twin.shared_model.vector.view()
        elif name in self._updates:
            vector = self._updates[name].model.vector.view()
        else:
            fix = "ask for it in `plan`, and use it in `weigh` if it is among the weights"
            raise _refuse(f"the model of {name} has not arrived", fix)
        vector.flags.writeable = False
        return vector

    def _score_model(self, name: str, split: Split) -> Mapping[str, Any]:
        if split not in ("train", "validation"):
            raise _refuse(f"a policy cannot score on {split!a:.24}", "use train or validation")
        if (name, split) not in self._scores:
            twin = self._twin
            data = twin.get_data()
            vector = scatter_ranges(twin.vector, twin.model.shared_ranges, self._read_model(name))
            with use_threads(twin.settings.threads):
                scores = twin.task.score(vector.copy(), split, data, self._round)
            images = count_scored_images(scores, twin.description.get(split, 0))
            backbone = twin.task.workload(self._round, data).backbone
            work = FORWARD_COST * backbone.count_training_work(images)
            self._state.scoring_seconds += work * twin.settings.seconds_per_sample / self._speed
            self._scores[name, split] = drop_non_finite_scores(scores)
        return self._scores[name, split]


def _list_foreign_types(value: Any) -> Iterator[type]:
    """Yield the types in a value that a checkpoint would refuse, or restore as another type."""
    if type(value) is dict:
        yield from _list_foreign_types([*value.items()])
    elif type(value) in (list, tuple, set, frozenset):
        for part in value:
            yield from _list_foreign_types(part)
    elif not isinstance(value, int | float | str | bytes | np.ndarray | np.generic | None):
        yield type(value)


def _refuse(problem: str, fix: str) -> ScenarioError:
    return ScenarioError(codes.USER_CODE_FAILED, problem, where=_KEY, fix=fix)
