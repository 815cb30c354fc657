"""A cloud without common rounds; see `Coordinator.is_asynchronous`."""

from collections.abc import Set
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

from p2pftl.core import events
from p2pftl.core.params import Vector, gather_ranges
from p2pftl.topology.graph import CLOUD
from p2pftl.twin.absence import NO_REPLY
from p2pftl.twin.checkpoint import CloudCheckpoint, PeerCheckpoint
from p2pftl.twin.cloud import Cloud
from p2pftl.twin.cloud_interfaces import Upload
from p2pftl.twin.merging import filter_uploads
from p2pftl.twin.transport.mailbox import ReceivedUpdate


@dataclass
class UploadBuffer:
    """The uploads for the next aggregation, and the models that the twins are training from.

    A crash of the cloud loses both.

    Attributes:
        starts: for each twin, the number of its last reply, the aggregations before it, and the
            model in it
    """

    uploads: list[tuple[str, Upload]] = field(default_factory=list)
    starts: dict[str, tuple[int, int, Vector]] = field(default_factory=dict)


class AsynchronousCloud(Cloud):
    """Buffer each twin's change, and answer at once with the current model.

    An upload counts only if the cloud knows the model that it was trained from. After a lost reply
    or a crash, a twin therefore gets the current model, and contributes again in its next round.

    A twin's last upload is answered when all twins have finished, or none has uploaded for
    `cloud.deadline`. Otherwise a fast twin would end without the training of the slow ones.
    """

    state_types: ClassVar[tuple[type, ...]] = (Upload, UploadBuffer)

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._buffer = UploadBuffer()
        first = NO_REPLY, 0, self._get_model(CLOUD)
        self._buffer.starts = dict.fromkeys(self.settings.everyone, first)

    def receive_upload(self, t: float, update: ReceivedUpdate) -> None:
        header = update.header
        name = header.sender
        self.uploads[name] = update
        self.latest_rounds[name] = header.round
        reply, aggregations, start = self._buffer.starts.pop(name, (None, 0, self.model))
        if reply == header.reply_to and not header.withheld:
            own = gather_ranges(start, header.ranges)
            staleness = self.completed - aggregations
            upload = Upload(update.payload.values, header.ranges, header.samples, own, staleness)
            self._add_upload(t, name, upload)
        size = self.coordinator.count_buffered_uploads(len(self.settings.everyone))
        if len(self._buffer.uploads) >= size:
            self._aggregate(t)
        if not self.settings.is_last_upload(header.round):
            self._answer(t, {name})
        rounds = (self.latest_rounds.get(one, -1) for one in self.settings.everyone)
        if all(map(self.settings.is_last_upload, rounds)):
            self.close_round(t, self.completed)
        elif self.uploads:
            self.set_deadline(t + self.cloud_settings.deadline)

    def close_round(self, t: float, round: int) -> None:
        """Apply what is left in the buffer, and answer the twins that have finished."""
        if self.uploads and self._buffer.uploads:
            self._aggregate(t)
        self._answer(t, {*self.uploads})

    def save_checkpoint(self) -> CloudCheckpoint:
        return replace(super().save_checkpoint(), buffer=self._buffer)

    def load_checkpoint(self, saved: PeerCheckpoint) -> None:
        super().load_checkpoint(saved)
        assert isinstance(saved, CloudCheckpoint)
        assert isinstance(saved.buffer, UploadBuffer)
        self._buffer = saved.buffer

    def _answer(self, t: float, names: Set[str]) -> None:
        self.send_models(t, {}, declined=self.uploads.keys() - names)
        for name in names:
            reply = self.attendance.answered[name]
            self._buffer.starts[name] = reply, self.completed, self._get_model(name)
            del self.uploads[name]

    def _add_upload(self, t: float, name: str, upload: Upload) -> None:
        number = self.counted_rounds[name] = self.uploads[name].header.round
        if self.settings.update_filter:
            # The model that the twin trained from stands in for the uploads of other twins.
            assert upload.start is not None
            models = {name: upload, CLOUD: replace(upload, values=upload.start)}
            refused = filter_uploads(models, self.settings, self.layout, None, is_strict=False)
            if reason := refused.get(name):
                self.emit(
                    events.UpdateRefused(t=t, twin=CLOUD, sender=name, round=number, reason=reason)
                )
                return
        self._buffer.uploads.append((name, upload))

    def _aggregate(self, t: float) -> None:
        buffered = self._buffer.uploads
        uploads = {f"{place:06}": upload for place, (_, upload) in enumerate(buffered)}
        reply = self.coordinator.aggregate(uploads, self.layout, self.memory)
        self.memory = reply.memory
        self.model = self._get_model(CLOUD)
        self.emit(
            events.CloudMerged(
                t=t,
                twin=CLOUD,
                round=self.completed,
                twins=tuple(sorted({name for name, _ in buffered})),
                samples=sum(upload.samples for _, upload in buffered),
                groups=(),
                figures={**(reply.metrics or {}), **self._score_model()},
            )
        )
        self._buffer.uploads = []
        self.completed += 1
