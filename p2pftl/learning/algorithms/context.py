"""The view of one twin that the hooks of a `LocalAlgorithm` receive. Imports torch lazily."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pftl.learning.algorithms.workspace import Workspace
    from p2pftl.learning.config import TrainingConfig
    from p2pftl.learning.interfaces import Batch


@dataclass
class AlgorithmContext:
    """One twin's model, data and state, as the hooks of a `LocalAlgorithm` see them.

    *Weights* are dictionaries of parameters and running statistics, named as in `state_dict()`.
    All tensors are on the model's device.

    Attributes:
        twin: the twin's name
        round: the round, counted from 0
        training: the scenario's `training` section, with this round's learning rate as `lr`
        state: values that the twin keeps between rounds and never sends: tensors, numbers, strings,
            None, and lists, tuples and dictionaries of them. Checkpoints include them.
        scratch: any values, which are discarded after `after_training`
        outgoing: the values declared in `LocalAlgorithm.sends`, to be set in every local training
        received: the mean of each sent value after the latest merge, initially zeros
        personal_weights: weights that are scored and saved in place of the merged ones. They are
            kept like `state`. Weights that the dictionary lacks come from the merged model.
        shared_names: names of the model's tensors that are sent and merged in this round
        twins: number of twins in the federation
        samples: number of the twin's training samples
        steps: number of optimizer steps in this round; 0 in `after_merge`
        skipped_rounds: number of rounds that the twin skipped just now to catch up with its peers
        has_merged: in `after_merge`, whether a model of a peer or the server arrived
        stale_weight: in `after_merge` of an asynchronous run, the total weight of the merged models
            that are about as old as the twin's previous training, or older; otherwise None
        batch: the current `Batch`, with `inputs` and `targets`; None before the first step
        outputs: the model's outputs for `batch`, with gradients
        embeddings: the input [B, width] of the model's last layer for `batch`, with gradients.
            None unless `LocalAlgorithm.uses_embeddings` is set.
    """

    _workspace: Workspace
    twin: str
    round: int
    training: TrainingConfig
    state: dict[str, Any] = field(default_factory=dict)
    scratch: dict[str, Any] = field(default_factory=dict)
    outgoing: dict[str, Any] = field(default_factory=dict)
    received: Mapping[str, Any] = field(default_factory=dict)
    personal_weights: dict[str, Tensor] = field(default_factory=dict)
    shared_names: frozenset[str] = frozenset()
    twins: int = 1
    samples: int = 0
    steps: int = 0
    skipped_rounds: int = 0
    has_merged: bool = False
    stale_weight: float | None = None
    batch: Any = None
    outputs: Any = None
    embeddings: Any = None

    def __setattr__(self, name: str, value: object) -> None:
        """Refuse new attributes, which would silently be lost before the next round."""
        if name not in self.__dataclass_fields__:
            problem = f"context.{name} cannot be assigned"
            fix = "keep your values in context.state or context.scratch"
            raise ScenarioError(codes.USER_CODE_FAILED, problem, where="algorithm", fix=fix)
        super().__setattr__(name, value)

    @property
    def model(self) -> nn.Module:
        """The network. All twins of a process share this object, so do not store state in it."""
        return self._workspace.network.module

    @property
    def parameters(self) -> Mapping[str, nn.Parameter]:
        """The parameters that this round trains. In `after_merge`, those that were merged."""
        # Assigning an entry would not change the model, so the mapping is read-only.
        return MappingProxyType(self._workspace.parameters)

    @cached_property
    def start_weights(self) -> dict[str, Tensor]:
        """The weights before this round's training: under a server, the global model."""
        return self._workspace.copy_start_weights()

    def copy_weights(self) -> dict[str, Tensor]:
        """Return a detached copy of the model's current weights."""
        return self._workspace.copy_weights()

    def make_zeros(self) -> dict[str, Tensor]:
        """Return a tensor of zeros for each parameter that any round may train."""
        import torch

        parameters = self._workspace.network.parameters
        return {name: torch.zeros_like(parameter) for name, parameter in parameters.items()}

    def iterate_batches(self) -> Iterator[Batch]:
        """Yield the twin's training data once, in batches that are augmented but not shuffled."""
        return self._workspace.iterate_batches(self.training.batch)

    def compute_task_loss(self, batch: Batch, outputs: Tensor | None = None) -> Tensor:
        """Return the task's loss for `outputs`, by default those of a new forward pass.

        The loss has gradients in every hook, so `backward()` can be called on it.
        """
        return self._workspace.compute_task_loss(batch, outputs)

    def compute_outputs(self, batch: Batch, weights: Mapping[str, Tensor] | None = None) -> Tensor:
        """Run the model with `weights` (default: its own) in evaluation mode, without gradients."""
        return self._workspace.compute_outputs(batch, weights or {})

    def compute_embeddings(
        self, batch: Batch, weights: Mapping[str, Tensor] | None = None
    ) -> Tensor:
        """Run the model as `compute_outputs` does, and return its last layer's input [B, width]."""
        return self._workspace.compute_embeddings(batch, weights or {})

    def train_copy(
        self,
        weights: Mapping[str, Tensor],
        penalty: Callable[[Mapping[str, Tensor]], Tensor] | None = None,
    ) -> dict[str, Tensor]:
        """Train a second model from `weights` on this round's batches, and return its new weights.

        The second model gets a new optimizer with the scenario's `training` settings.

        Args:
            penalty: computes a term to add to the loss from the second model's parameters

        Raises:
            ScenarioError: E140 outside `after_training`
        """
        return self._workspace.train_copy(weights, penalty)
