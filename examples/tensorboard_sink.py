"""Custom event sink: log each twin's merge weights to TensorBoard."""

from contextlib import contextmanager
from dataclasses import dataclass

from p2pftl.policies import Merged, SinkPolicy


@dataclass(frozen=True)
class MergeWeights(SinkPolicy):
    """Writes the weight that each twin gives to each sender, round by round."""

    @contextmanager
    def open(self, folder):
        from torch.utils.tensorboard import SummaryWriter  # takes seconds: only when it runs

        def write(event):
            if isinstance(event, Merged):
                for sender, weight in event.weights.items():
                    writer.add_scalar(f"{event.twin}/from {sender}", weight, event.round + 1)

        with SummaryWriter(folder / "merge-weights") as writer:
            yield write
