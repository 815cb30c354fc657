"""Count a detector's hits and false positives in whole CT scans, by the rules of LUNA16.

Annotated boxes of neighbouring slices are joined into lesions, and detected boxes into findings. A
finding hits a lesion of its class if its centre lies within the lesion's radius. Further findings
on the same lesion, and findings in ignored regions, do not count. All others are false positives.

`predict` joins only the boxes above its threshold, so the findings depend on the threshold: a weak
box can connect two strong ones. The boxes are therefore added one at a time, from the highest score
down. The counts at each threshold are those of the table that `predict` would write.

See Setio et al. 2017, https://arxiv.org/abs/1612.08012.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from p2pftl.core.intervals import Floats, Integers
from p2pftl.data.boxes import BoxCohort
from p2pftl.data.series_boxes import SeriesBoxes
from p2pftl.learning.tasks.box_metrics import Detections
from p2pftl.learning.thresholds import DetectionCounts

LUNA16_RATES = (0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0)  # false positives per scan


@dataclass(frozen=True)
class ScanMatches:
    """A detector's true and false positives in whole CT scans, at every score threshold.

    The counts of S scans are stored as C changes along a falling threshold.

    Attributes:
        rows: the images of each scan
        lesions: the number of annotated lesions in each scan, [S]
        scans, scores: the scan and the score of the box that causes each change, [C]
        hit_changes, false_changes: the change in the number of hits and of false positives, [C]
    """

    rows: list[list[int]]
    lesions: Floats
    scans: Integers
    scores: Floats
    hit_changes: Floats
    false_changes: Floats

    @cached_property
    def counts(self) -> DetectionCounts:
        """The hits and false positives of all scans at each threshold."""
        lesions = int(self.lesions.sum())
        return DetectionCounts.accumulate(
            self.scores, self.hit_changes, self.false_changes, lesions
        )

    def find_threshold(self, rate: float) -> float:
        """Find the detection threshold that allows a given number of false positives per scan.

        Returns:
            The score at which the false positives first exceed `rate` per scan, or 0.
        """
        is_too_many = self.counts.false_positives > rate * len(self.rows)
        return float(self.counts.scores[is_too_many].max(initial=0))

    def count_by_scan(self, thresholds: Floats | float) -> tuple[Floats, Floats]:
        """Count a detector's true and false positives in each CT scan at a score threshold.

        `thresholds` is one value, or one for each scan. Both results have the shape [S].
        """
        count = len(self.rows)
        is_reported = self.scores > np.broadcast_to(thresholds, count)[self.scans]
        hits = np.bincount(self.scans, self.hit_changes * is_reported, count)
        false = np.bincount(self.scans, self.false_changes * is_reported, count)
        return hits.astype(np.float64), false.astype(np.float64)


class _Spheres(NamedTuple):
    """The annotated lesions or ignored regions of a CT scan, modelled as spheres.

    Centres [n, 3] and radii [n] are in mm.
    """

    centres: Floats
    radii: Floats
    kinds: Integers

    @classmethod
    def from_boxes(cls, boxes: SeriesBoxes) -> _Spheres:
        groups = boxes.group_into_findings()
        return cls(
            np.array([boxes.compute_centre(group) for group in groups]).reshape(-1, 3),
            np.array([boxes.diameters[group].max() / 2 for group in groups]),
            np.array([boxes.kinds[group[0]] for group in groups], np.int64),
        )

    def find_containing(self, point: Floats, kind: int) -> list[int]:
        is_inside = np.linalg.norm(self.centres - point, axis=1) < self.radii
        return np.flatnonzero(is_inside & (self.kinds == kind)).tolist()


def match_scans(detections: Detections, truth: BoxCohort) -> ScanMatches | None:
    """Match a detector's findings to the annotated lesions of whole CT scans.

    The result is None if `truth` has no whole scans.
    """
    if not (scans := truth.find_whole_scans()):
        return None
    lesion_counts = []
    changes = []
    for number, rows in enumerate(scans):
        placements = [placement for row in rows if (placement := truth.placements[row])]
        annotated = [np.column_stack((truth.boxes[row], truth.kinds[row])) for row in rows]
        lesions = _Spheres.from_boxes(SeriesBoxes.from_slices(placements, annotated))
        regions = [truth.get_ignored(row) for row in rows]
        ignored = _Spheres.from_boxes(SeriesBoxes.from_slices(placements, regions))
        found = [detections[row] for row in rows]
        boxes = SeriesBoxes.from_slices(placements, found)
        scores = np.concatenate(found)[:, 4].astype(np.float64)
        changes += [(number, *one) for one in _sweep_threshold(boxes, scores, lesions, ignored)]
        lesion_counts.append(len(lesions.radii))
    numbers, scores, hits, false = np.array(changes).reshape(-1, 4).T
    return ScanMatches(
        scans, np.array(lesion_counts, float), numbers.astype(np.int64), scores, hits, false
    )


def _sweep_threshold(
    boxes: SeriesBoxes, scores: Floats, lesions: _Spheres, ignored: _Spheres
) -> Iterator[tuple[float, int, int]]:
    """Track a scan's true and false positives as the detection threshold is lowered.

    As each box is added, this yields its score and the changes in both counts, if there are any.
    """
    from scipy.cluster.hierarchy import DisjointSet

    neighbours = defaultdict(set)
    for first, second in boxes.link_boxes_across_slices().tolist():
        neighbours[first].add(second)
        neighbours[second].add(first)
    findings = DisjointSet()  # each finding is identified by one of its boxes
    lesions_by_finding: dict[int, list[int]] = {}
    findings_per_lesion = Counter[int]()
    false_findings = set[int]()
    for box in np.argsort(-scores, kind="stable").tolist():
        hits_before = len(findings_per_lesion)
        false_before = len(false_findings)
        # Replace the findings that the box touches by their union.
        touched = {findings[other] for other in neighbours[box] if other in findings}
        findings.add(box)
        for finding in touched:
            findings_per_lesion -= Counter(lesions_by_finding.pop(finding))
            false_findings.discard(finding)
            findings.merge(box, finding)
        # Judge the new finding by its centre.
        centre = boxes.compute_centre([*findings.subset(box)])
        hit_lesions = lesions.find_containing(centre, boxes.kinds[box])
        lesions_by_finding[findings[box]] = hit_lesions
        findings_per_lesion.update(hit_lesions)
        if not hit_lesions and not ignored.find_containing(centre, boxes.kinds[box]):
            false_findings.add(findings[box])
        hit_change = len(findings_per_lesion) - hits_before
        false_change = len(false_findings) - false_before
        if hit_change or false_change:
            yield scores[box], hit_change, false_change
