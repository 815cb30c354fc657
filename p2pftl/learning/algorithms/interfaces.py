"""The interface of algorithms that change a twin's local training. Imports no torch."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

from p2pftl.core.plugins.requirements import Component

if TYPE_CHECKING:
    from torch import Tensor

    from p2pftl.learning.algorithms.context import AlgorithmContext

Shape = tuple[int, ...]


@dataclass(frozen=True)
class SentValue:
    """The declaration of an extra value that twins send with their model, and that is averaged.

    Attributes:
        description: what the value reveals, in words. A live site reads it before it consents.
        shape: None for a dictionary with one tensor per parameter. For a single tensor, its shape,
            or a function that computes the shape from the shapes of the parameters by name.
        includes_unsampled: whether the mean also covers the last values of the twins that the
            server did not sample in this round, as for the server state of SCAFFOLD and FedDyn
    """

    description: str
    shape: Shape | Callable[[Mapping[str, Shape]], Shape] | None = None
    includes_unsampled: bool = False


class LocalAlgorithm(Component):
    """Base class of algorithms that change local training, such as SCAFFOLD, MOON or Ditto.

    Override any of the hooks, which are listed in the order of their calls. All hooks except
    `compute_loss` run under `torch.no_grad()`. One object serves many twins, so a twin's values
    belong in `context.state`. Entry-point group: `p2pftl.algorithm`.

    Attributes:
        sends: the values that a twin sends beside its model, by name
        uses_embeddings: whether `context.embeddings` is recorded in each step
        weights_twins_equally: whether all models count equally in a mean that would otherwise
            weight them by their numbers of training samples
        relative_cost: simulated training time, as a multiple of that of plain training

    Examples:
        >>> from dataclasses import dataclass
        >>> from p2pftl.policies import LocalAlgorithm
        >>> @dataclass(frozen=True)
        ... class Lasso(LocalAlgorithm):
        ...     strength: float = 0.001
        ...     def compute_loss(self, context, loss):
        ...         norm = sum(parameter.abs().sum() for parameter in context.parameters.values())
        ...         return loss + self.strength * norm
        >>> Lasso().overrides("compute_loss")
        True
    """

    sends: ClassVar[Mapping[str, SentValue]] = {}
    uses_embeddings: ClassVar[bool] = False
    weights_twins_equally: ClassVar[bool] = False
    relative_cost: ClassVar[float] = 1.0

    def before_training(self, context: AlgorithmContext) -> None:
        """Prepare a round of local training, for example by initialising `context.state`."""

    def compute_loss(self, context: AlgorithmContext, loss: Tensor) -> Tensor:
        """Return the scalar to minimise, given the task's `loss` on `context.batch`."""
        return loss

    def before_step(self, context: AlgorithmContext) -> None:
        """Change the gradients after the backward pass, before they are clipped and applied."""

    def after_step(self, context: AlgorithmContext) -> None:
        """Change the parameters after a step of the optimizer."""

    def after_training(self, context: AlgorithmContext) -> None:
        """Update `context.state` and fill `context.outgoing`, before the model is sent."""

    def after_merge(self, context: AlgorithmContext) -> None:
        """Read or change the merged model, before it is scored and trained again."""

    def overrides(self, hook: str) -> bool:
        """Return whether this algorithm defines the hook with the given name."""
        return getattr(type(self), hook) is not getattr(LocalAlgorithm, hook)


HOOKS = (
    "before_training",
    "compute_loss",
    "before_step",
    "after_step",
    "after_training",
    "after_merge",
)
