"""FedBuff: an asynchronous server that applies the twins' changes in small batches.

Reference: Nguyen et al. 2022, https://arxiv.org/abs/2106.06639
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import numpy as np
from annotated_types import Ge, Gt

from p2pftl.core.params import ParameterLayout, Vector, gather_ranges, scatter_ranges
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.policies.cloud.similarity import mask_trainable_elements
from p2pftl.twin.cloud_interfaces import Coordinator, CoordinatorMemory, CoordinatorReply, Upload


@dataclass(frozen=True)
class FedBuff(Coordinator):
    """FedBuff: answer each upload at once, and update the model after every `buffer` uploads.

    A twin's change is its upload minus the model that it trained from. The update is
    x <- x + lr / buffer * sum (1 + s)^-power * change, where s counts the updates that the server
    has made meanwhile (Nguyen et al. 2022). Normalisation statistics move towards each upload by
    the same weight, without `lr`. Only after its last round does a twin wait for the others, so
    that all end with the same model. Set `duration` to let fast twins train throughout.

    Attributes:
        buffer: number of uploads for one update, which may come from the same twin. null means half
            of the twins, but at most 10, as in the paper.
        lr: learning rate of the server
        power: exponent of the discount for staleness. 0 disables the discount.
    """

    buffer: Annotated[int, Ge(1)] | None = None
    lr: Annotated[float, Gt(0)] = 1.0
    power: Annotated[float, Ge(0)] = 0.5

    is_asynchronous: ClassVar[bool] = True

    def count_buffered_uploads(self, twins: int) -> int:
        return self.buffer or min(10, max(1, twins // 2))

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        for key, applies, reason in (
            ("partners", scenario.uses_gossip, "a twin's change would include its neighbours'"),
            ("pace", scenario.pace.lockstep, "its twins are in different rounds"),
            ("cloud.fraction", scenario.cloud.fraction < 1, "it has no common rounds to sample"),
            ("secure_aggregation", scenario.secure_aggregation, "a sum needs all twins at once"),
            ("knowledge", scenario.knowledge, "it adds up changes of parameters"),
            ("algorithm", scenario.algorithm and scenario.algorithm.sends, "it takes only models"),
        ):
            if applies:
                yield Conflict(key, f"this does not work with FedBuff, because {reason}")

    def create_memory(self, build_initial_model: Callable[[], Vector]) -> CoordinatorMemory:
        return {"model": build_initial_model()}

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        model: Vector = memory["model"]
        is_trainable = mask_trainable_elements(layout)
        total = model.astype(np.float64)
        for _, upload in sorted(uploads.items()):
            assert upload.start is not None
            start = scatter_ranges(model, upload.ranges, upload.start)
            values = scatter_ranges(model, upload.ranges, upload.values)
            change = np.where(is_trainable, self.lr * (values - start), values - model)
            total += (1 + upload.staleness) ** -self.power / len(uploads) * change
        model = total.astype(np.float32)
        models = {name: gather_ranges(model, upload.ranges) for name, upload in uploads.items()}
        return CoordinatorReply(models, {"model": model})

    def get_twin_model(self, twin: str, memory: CoordinatorMemory) -> Vector:
        model: Vector = memory["model"]
        return model
