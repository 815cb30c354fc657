"""Cloud policy of the universal model: fuses the twins' encoders into one."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Annotated

import numpy as np
import numpy.typing as npt
from annotated_types import Ge

from p2pftl.core import codes
from p2pftl.core.errors import DataError, MessageError
from p2pftl.core.params import ParameterLayout, Vector, gather_ranges
from p2pftl.core.plugins.registry import NestedPolicy
from p2pftl.core.utils.rng import derive_seed
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import DataSource, ImageLocation, Sample, Shard
from p2pftl.data.sources.domains import REGION_SOURCES, Domains, convert_to_grey, domain_of
from p2pftl.learning.tasks.encoder.config import EncoderSpec, Fusion, Masking
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT
from p2pftl.twin.cloud_interfaces import (
    Coordinator,
    CoordinatorMemory,
    CoordinatorReply,
    Upload,
)

if TYPE_CHECKING:  # it brings torch
    from p2pftl.learning.tasks.encoder.model import UniversalModel

_STEM = "stem.0.weight"
_HIDDEN: Mapping[str, object] = {"key": False}


def make_default_phantoms() -> DataSource:
    """Return synthetic CT with every kind of lesion; no patient is involved."""
    return SyntheticCT(task="lesion_type", patients=32)


@dataclass(frozen=True)
class UniversalFusion(Masking, Fusion, Coordinator):
    """Average the encoders of the twins, and improve the mean by distillation.

    The mean learns to give the same features as each twin's encoder, on images that no twin has.
    The cloud accepts only encoders: no labels, heads or images.

    Attributes:
        images: data source for the distillation; its labels are not used; synthetic CT by default
    """

    images: Annotated[DataSource, NestedPolicy("data", REGION_SOURCES)] = field(
        default_factory=make_default_phantoms
    )
    seed: int = field(default=0, metadata=_HIDDEN)
    size: Annotated[int, Ge(0)] = field(default=0, metadata=_HIDDEN)
    weights: str | None = field(default=None, metadata=_HIDDEN)
    samples: tuple[Sample, ...] = field(default=(), repr=False, metadata=_HIDDEN)

    def prepare(
        self,
        seed: int,
        size: int,
        weights: str | None,
        twin_places: Collection[ImageLocation],
        progress: Callable[[int, int], None],
    ) -> Coordinator:
        """Return the policy with its images listed; synthetic ones are drawn now.

        Raises:
            DataError: E306 if a twin has one of the images too
        """
        prepared = replace(self, seed=seed, size=size, weights=weights)
        if self.mode == "average":
            return prepared
        names = tuple(self.images.domains) if isinstance(self.images, Domains) else ("cloud",)
        images_seed = derive_seed(seed, "cloud images")
        scanners = {name: AcquisitionSettings() for name in names}
        listed = self.images.list_samples(scanners, images_seed).samples
        shards = {}
        for name in names:
            selected = (s for s in listed if len(names) == 1 or domain_of(s) == name)
            shards[name] = Shard(tuple(selected), (), ())
        samples = tuple(
            sample
            for shard in self.images.prepare(shards, scanners, images_seed, progress).values()
            for sample in shard.train
        )
        common = sum(sample.location in twin_places for sample in samples)
        if common:
            raise DataError(
                codes.PATIENT_IDENTITY,
                f"{common} of the cloud's images belong to a twin",
                where="cloud.images",
                fix="use other images, or leave `images` out to use synthetic CT",
            )
        return replace(prepared, samples=samples)

    def check_upload(self, upload: Upload, layout: ParameterLayout) -> None:
        """Check that an upload is an encoder and nothing else.

        Raises:
            MessageError: E413 if it is not
        """
        if upload.ranges != layout.ranges(layout.names_in_groups(0, layout.depth - 2)):
            raise MessageError(codes.MODEL_MISMATCH, "something other than an encoder")

    def aggregate(
        self, uploads: Mapping[str, Upload], layout: ParameterLayout, memory: CoordinatorMemory
    ) -> CoordinatorReply:
        """Fuse the uploaded encoders, and offer the result to all twins that uploaded one.

        Args:
            memory: the last encoder with its decoder, and the number of fusions so far
        """
        from p2pftl.learning.torch_setup import prepare_torch

        prepare_torch()
        from p2pftl.learning.tasks.encoder.fusion import fuse_encoders
        from p2pftl.learning.tasks.encoder.model import UniversalModel

        spec = EncoderSpec(width=layout.shapes[layout.names.index(_STEM)][0])
        model = UniversalModel(spec, 0, self.seed, weights=self.weights)
        names, stage = sorted(uploads), int(memory.get("stage", 0))
        encoders = [_extract_encoder(uploads[name], model) for name in names]
        start: Vector = memory["model"] if memory else model.to_vector()
        images = self._read_images() if self.mode == "distil" else None
        fused = fuse_encoders(
            model, start, encoders, images, fusion=self, masking=self, seed=self.seed, stage=stage
        )
        encoder = fused[: model.encoder_length]
        return CoordinatorReply(
            {name: gather_ranges(encoder, uploads[name].ranges) for name in names},
            {"model": fused, "stage": stage + 1},
            metrics={"stage": stage + 1.0, "images": float(len(self.samples))},
        )

    def _read_images(self) -> npt.NDArray[np.float32]:
        """Return the images without their labels, [N, 1, size, size] float32 in [0, 1]."""
        grey = convert_to_grey(self.images.read(self.samples), self.size)
        return grey.astype(np.float32)[:, None] / np.float32(255)


def _extract_encoder(upload: Upload, model: UniversalModel) -> Vector:
    """Return the uploaded values, which must be an encoder and nothing else."""
    if upload.ranges != ((0, model.encoder_length),):
        raise ValueError("a twin uploaded something other than its encoder")
    return upload.values
