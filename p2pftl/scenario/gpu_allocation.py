"""Share GPUs among processes: the actors of a run, or the runs of a comparison.

Each process gets one card, and sees no other. The sizes below are estimates, which no real GPU has
confirmed.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from p2pftl.core.utils.resources import Gpu
from p2pftl.core.utils.terminal_text import format_count

PROCESS_BYTES = 1.5e9
"""GPU memory of a process without its weights: 0.5 GB of CUDA context, and 1 GB for a batch."""

BACKBONE_COPIES = 4
"""Backbone copies on the GPU: the weights, their gradients and the two moments of Adam."""


@dataclass(frozen=True)
class GpuAllocator:
    """The GPUs that processes may use. It counts how many fit, and chooses a card for each.

    Attributes:
        gpus: the cards, with the memory that was free before any of the processes started
        backbone_bytes: size of the pretrained weights, which every process holds
    """

    gpus: Sequence[Gpu] = ()
    backbone_bytes: int = 0

    @property
    def process_bytes(self) -> float:
        """The GPU memory that one process needs."""
        return PROCESS_BYTES + BACKBONE_COPIES * self.backbone_bytes

    @property
    def capacity(self) -> int:
        """The number of processes that fit on all cards together."""
        return sum(map(self._count_places, self.gpus))

    def explain_capacity(self) -> str:
        """Return the reason for `capacity`, as a clause that begins with "because"."""
        sizes = [gpu.free_bytes for gpu in self.gpus if gpu.free_bytes is not None]
        if not sizes:
            return "because nvidia-smi does not report the free memory of the GPUs"
        return (
            f"because each needs about {self.process_bytes / 1e9:.1f} GB, and"
            f" {sum(sizes) / 1e9:.1f} GB are free on {format_count(len(sizes), 'GPU')}"
        )

    def choose_gpu(
        self, taken: Sequence[Gpu | None], machines: Collection[str] = ("",)
    ) -> Gpu | None:
        """Choose the least busy card that has room for one more process.

        If none has room, the processes are divided in proportion to the free memory.

        Args:
            taken: the card of each existing process
            machines: the machines to choose from; the default is for cards outside a cluster

        Returns:
            The card, or None if these machines have none.
        """

        def rank(gpu: Gpu) -> tuple[float, ...]:
            processes = taken.count(gpu) + 1
            is_full = processes > self._count_places(gpu)
            memory_each = (gpu.free_bytes or 0) / processes
            return (1, -memory_each, processes) if is_full else (0, processes, -memory_each)

        return min((gpu for gpu in self.gpus if gpu.machine in machines), key=rank, default=None)

    def _count_places(self, gpu: Gpu) -> int:
        return 1 if gpu.free_bytes is None else int(gpu.free_bytes / self.process_bytes)
