"""Define the client that NVFlare's simulator imports into the process of each twin."""

import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from nvflare.apis.dxo import from_shareable
from nvflare.apis.fl_context import FLContext
from nvflare.apis.shareable import Shareable
from nvflare.apis.signal import Signal
from nvflare.app_opt.p2p.executors.sync_executor import SyncAlgorithmExecutor
from torch import Tensor

from benchmarks import floor
from benchmarks.nets import shared_state
from benchmarks.peers.common import RoundRecord, build_channels_last, now
from benchmarks.workload import LR, Workload


class RingClient(SyncAlgorithmExecutor):
    """A twin that trains for one epoch, averages with its neighbours and scores its model."""

    def run_algorithm(self, fl_ctx: FLContext, shareable: Shareable, abort_signal: Signal) -> None:
        """Run all rounds, then write their records to a file."""
        settings = from_shareable(shareable).data
        work = Workload(**settings["work"])
        twin = self.id  # NVFlare reads this number from the name "site-<number>".
        torch.set_num_threads(1)
        torch.manual_seed(1)  # All twins start from the same weights.
        shards, test = floor.read(Path(settings["archive"]), work, [twin])
        net = build_channels_last(work.model)
        optimizer = torch.optim.SGD(net.parameters(), lr=LR)
        tensors = list(shared_state(net).values())
        records = []
        for number in range(work.rounds):
            if abort_signal.triggered:
                return
            started = now()
            order = np.random.permutation(work.images)
            floor.train(net, optimizer, *shards[twin], order, work.batch, "fp32-cl")
            trained = _sample(tensors)
            self._average(fl_ctx, tensors, number)
            averaged = _sample(tensors)
            floor.score(net, *test, "fp32-cl")
            records.append(
                RoundRecord(started=started, ended=now(), trained=trained, averaged=averaged)
            )
        Path(settings["folder"], f"{twin}.json").write_text(json.dumps(records))

    def _average(self, fl_ctx: FLContext, tensors: Sequence[Tensor], number: int) -> None:
        """Replace `tensors` by the mean of this twin and its neighbours in round `number`."""
        values = torch.cat([tensor.flatten() for tensor in tensors]).numpy()
        # Despite its underscore, this is the method that NVFlare provides for subclasses.
        # Bytes travel within the message. An array would need further requests to download it.
        self._exchange_values(fl_ctx, value=values.tobytes(), iteration=number)
        received = self.neighbors_values.pop(number)
        if len(received) != len(self.neighbors):
            raise RuntimeError(f"twin {self.id} missed a neighbour in round {number + 1}")
        for message in received.values():
            values += np.frombuffer(message, np.float32)
        values /= len(received) + 1
        parts = torch.split(torch.from_numpy(values), [tensor.numel() for tensor in tensors])
        for tensor, part in zip(tensors, parts, strict=True):
            tensor.copy_(part.view(tensor.shape))


def _sample(tensors: Sequence[Tensor]) -> list[float]:
    """Return the central value of each tensor."""
    return [float(tensor[tuple(size // 2 for size in tensor.shape)]) for tensor in tensors]
