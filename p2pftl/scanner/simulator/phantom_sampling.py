"""Sample phantom measurements directly from their distribution, without simulating an image.

Twenty scanners over two years need 15,000 phantom scans. Simulating an image takes 20 ms, whereas
sampling takes 0.1 ms. The spread of each value was measured on 100 simulated images with the
reference protocol (200 mm of water, 512 pixels over 250 mm). A test compares the two methods.
"""

import math
from dataclasses import replace
from functools import lru_cache

import numpy as np

from p2pftl.scanner.qa import water_phantom
from p2pftl.scanner.qa.protocol import PhantomProtocol, PhantomReading
from p2pftl.scanner.qa.verdicts import QaPolicy
from p2pftl.scanner.qa.water_phantom import predict_phantom_noise
from p2pftl.scanner.synthetic.acquisition import (
    TYPICAL_GEOMETRY,
    compute_mean_nps_frequency,
    compute_mtf50,
)
from p2pftl.scanner.synthetic.artefacts import make_ring_artefact
from p2pftl.scanner.synthetic.hardware_condition import NO_FAULTS, HardwareCondition

# standard deviation of the mean of a region, relative to the noise
MEAN_SCATTER = {"soft": 0.020, "standard": 0.020, "lung": 0.008, "bone": 0.008}
# relative standard deviation of the noise measured in a region
SD_SCATTER = {"soft": 0.037, "standard": 0.030, "lung": 0.027, "bone": 0.026}
# ring index of a scanner without rings, relative to the noise
RING_FLOOR = {"soft": 0.047, "standard": 0.047, "lung": 0.039, "bone": 0.037}
RING_FLOOR_SCATTER = 0.08
AIR_SCATTER = 0.005
MTF_SCATTER = 0.0006
NPS_SCATTER = 0.002
RING_FILTER_GAIN = 0.76  # fraction of a ring's amplitude left after subtracting the running mean
# MTF50 measured at the edge, relative to that of the model
EDGE_MTF = {"soft": 1.055, "standard": 1.014, "lung": 1.025, "bone": 1.031}
# error at the centre and at 70 mm, HU: a soft kernel blurs the air outside into the phantom
SOFT_BIAS = {"soft": (-0.39, -0.73)}


def sample_phantom_reading(
    protocol: PhantomProtocol,
    generator: np.random.Generator,
    condition: HardwareCondition = NO_FAULTS,
) -> PhantomReading:
    """Sample the measurements of one water phantom scan for a given hardware condition."""
    kernel = protocol.kernel
    sigma = predict_phantom_noise(protocol, output=condition.output)
    unit_mean = 0.0
    unit_sd = 0.0
    unit_edges: tuple[float, ...] = (0.0,) * 4
    if condition.ring:
        unit_mean, unit_sd, unit_edges = _measure_unit_rings(
            protocol, condition.pattern, condition.channels
        )
    gain = 1 + condition.gain
    # means of the regions: the centre, then the four outer ones
    rings = [condition.ring * unit_mean, *(condition.ring * edge for edge in unit_edges)]
    cupping = [-condition.cupping * (1 - (r / 100) ** 2) for r in (0.0, *(protocol.edge_mm,) * 4)]
    scatter = generator.standard_normal(5) * sigma * MEAN_SCATTER[kernel]
    centre_bias, edge_bias = SOFT_BIAS.get(kernel, (0.0, 0.0))
    means = np.array(rings) + cupping + scatter + [centre_bias, *(edge_bias,) * 4]
    regions = means * gain + 1000 * condition.gain + condition.offset
    sd = math.hypot(sigma, condition.ring * unit_sd) * gain
    floor_scatter = 1 + RING_FLOOR_SCATTER * generator.standard_normal()
    floor = RING_FLOOR[kernel] * sigma * gain * floor_scatter
    extra = generator.standard_normal(4)
    return PhantomReading(
        mean=float(regions[0]),
        sd=float(sd * (1 + SD_SCATTER[kernel] * extra[0])),
        unif=float(np.abs(regions[1:] - regions[0]).max()),
        air=float(-1000 + condition.offset + AIR_SCATTER * extra[1]),
        ring=float(math.hypot(floor, RING_FILTER_GAIN * condition.ring * gain)),
        mtf50=float(compute_mtf50(protocol.curve) * EDGE_MTF[kernel] + MTF_SCATTER * extra[2]),
        nps_f=float(compute_mean_nps_frequency(protocol.curve) + NPS_SCATTER * extra[3]),
    )


@lru_cache(maxsize=256)
def _measure_unit_rings(
    protocol: PhantomProtocol, pattern: int, channels: int
) -> tuple[float, float, tuple[float, ...]]:
    """Measure how a ring artefact of 1 HU affects the measurements of a phantom scan.

    Returns the central region's mean and noise, and the means of the four outer regions.
    """
    rings = make_ring_artefact(
        protocol.size, protocol.pixel_mm, TYPICAL_GEOMETRY.sample_spacing_mm, pattern, channels
    ).numpy()
    line = (np.arange(protocol.size) - (protocol.size - 1) / 2) * protocol.pixel_mm
    radius_squared = protocol.roi_mm2 / math.pi
    far = protocol.edge_mm
    positions = ((-far, 0.0), (far, 0.0), (0.0, far), (0.0, -far))
    means = [
        float(rings[(line[:, None] - y) ** 2 + (line[None] - x) ** 2 < radius_squared].mean())
        for y, x in positions
    ]
    centre = rings[line[:, None] ** 2 + line[None] ** 2 < radius_squared]
    return float(centre.mean()), float(centre.std()), tuple(means)


def adapt_qa_policy(policy: QaPolicy, protocol: PhantomProtocol) -> QaPolicy:
    """Widen the QA limits for a scan protocol that produces noisier images than usual.

    The default limits are those of the reference protocol (6 HU of noise). A sharp kernel and thin
    slices have 30 HU, which alone changes the mean and the ring index.
    """
    noise = water_phantom.predict_phantom_noise(protocol)
    ring_hu = RING_FLOOR[protocol.kernel] * noise * (1 + 4 * RING_FLOOR_SCATTER)
    mean_sd = math.hypot(policy.charts.mean_sd, MEAN_SCATTER[protocol.kernel] * noise)
    return replace(
        policy,
        limits=replace(policy.limits, ring_hu=max(policy.limits.ring_hu, ring_hu)),
        charts=replace(policy.charts, mean_sd=mean_sd),
    )
