"""Describe the metadata that leaves a site along with its updates, for the consent form.

A test compares these tables with the records that are sent, so every new field needs a description
here.
"""

from collections.abc import Iterator, Mapping

from p2pftl.core.utils.terminal_text import format_count, quote_text
from p2pftl.hospital.membership.federation_file import ScenarioSummary
from p2pftl.hospital.membership.site import SiteConfig

HEADER_VALUES = {
    "the number of training images": ("samples",),
    "its weight in the mean": ("mass", "degree"),
    "round, restarts and times": (
        "round", "incarnation", "seq", "closes", "last_merged", "sent_at", "reply_to",
    ),
    "names and format": (
        "run", "kind", "sender", "receiver", "codec", "layout", "ranges", "sha256",
    ),
}  # fmt: skip
"""Descriptions of the keys of a message's header."""
STATUS_VALUES = {
    "the number of training images": ("train",),
    "progress and restarts": (
        "state", "round", "goal", "incarnation", "version", "process", "leaving", "predecessors",
        "copies",
    ),
    "the time of computation": ("busy_seconds",),
    "traffic": ("bytes_sent", "partners", "heard"),
    "counts of error codes": ("refused",),
    "the privacy spent": ("steps", "epsilon"),
    "readiness for a sum": ("release",),
    "a hash of the final model": ("model",),
}  # fmt: skip
"""Descriptions of the fields of `SiteStatus` and `TwinStatus`."""
SCANNER_VALUES = {
    "QA state": ("scanner", "lifecycle", "quality"),
    "noise, resolution and uniformity in phantom scans, slice thickness and kVp": ("fingerprint",),
    "kernel group": ("kernel_group",),
}
"""Descriptions of `TwinStatus.scanner` and the fields of `DeviceStatus`."""
SCORE_VALUES = {
    "test scores": ("metrics", "round"),
    "confusion matrix": ("confusion",),
    "number of test images": ("images",),
}
"""Descriptions of the fields of `Scores`."""
PROFILE_VALUES = {
    "the number of patients": ("patients", "group", "suppressed_below"),
    "also by class, and by the kernel and slice thickness in headers or in your table": (
        "classes",
        "kernels",
        "thicknesses",
    ),
    "a histogram of intensities": ("histogram", "unit"),
}
"""Descriptions of the fields of `DataProfile`."""
MESSAGE_VALUES = {
    "the numbers above": ("update", "upload", "answer"),
    "sums and means of them, which travel on to all members": ("sum", "mean", "total"),
    "records with them, which travel on to all members": ("record",),
    "which records a twin has or lacks": ("inventory", "request"),
    "which twins take part": ("wave", "over", "status", "roster", "aborted"),
    "masked shares of a sum": ("subtotal", "masked"),
}
"""Descriptions of the message kinds."""
# Do not reword PUBLIC_TEST_DISCLOSURE: it is stored in the signed terms.
PUBLIC_TEST_DISCLOSURE = "whether this site takes part in the test of the public model"
"""The entry of `ScenarioSummary.disclosure` in a federation with `privacy.evaluate`."""
KEPT_AT_SITE = frozenset({"samples", "train", "busy_seconds", "model", "scores"})
"""Fields that are replaced by constants if a site may release only noisy statistics."""


def list_outgoing_values(
    outline: ScenarioSummary, config: SiteConfig, *, has_privacy: bool
) -> Iterator[str]:
    """Yield lines that describe the information in a site's outgoing messages and status."""
    kinds = {*outline.messages}
    is_private = outline.has_private_statistics
    if outline.secure_sum:  # with secure aggregation, these kinds carry no values
        kinds -= {"update", "upload"}

    def join_shared_descriptions(table: Mapping[str, tuple[str, ...]]) -> str:
        hidden = KEPT_AT_SITE if is_private else frozenset()
        return "; ".join(words for words, fields in table.items() if not hidden >= {*fields})

    contents = [words for words, own in MESSAGE_VALUES.items() if kinds & {*own}]
    contents += [
        f"whatever the code puts into {quote_text(kind)}"
        for kind in sorted(kinds.difference(*MESSAGE_VALUES.values()))
    ]
    yield f"in messages: {'; '.join(contents)}"
    header_values = join_shared_descriptions(HEADER_VALUES)
    yield f"with each message: {header_values}. A relay sees its names, round and size"
    yield f"to all members: {join_shared_descriptions(STATUS_VALUES)}"
    if outline.new_studies:
        yield "to all members: when a twin has gained or lost studies"
    if config.scanners:
        yield f"to all members, of each scanner: {'; '.join(SCANNER_VALUES)}"
    yield _describe_shared_scores(outline, config)
    if config.limits.shares_profile(has_privacy=has_privacy):
        yield (
            f"to all members, also by p2pftl site check: {'; '.join(PROFILE_VALUES)}. Counts get a"
            f" little noise; none is of fewer than {config.limits.min_profile_patients} patients"
        )
    if is_private:
        least = format_count(config.limits.find_min_patients(has_noise=True), "training patient")
        yield f"to all members: when a twin is ready, and whether it can release {least} or more"
        if config.scanners:
            size = config.limits.batch_patients
            yield f"to all members: when a scanner has limits.batch_patients ({size}) new patients"
        yield "no exact count, and not this site's model"
    yield "no image file, file name or private key"


def _describe_shared_scores(outline: ScenarioSummary, config: SiteConfig) -> str:
    if PUBLIC_TEST_DISCLOSURE in outline.disclosure:
        if not config.limits.share_scores:
            return "no scores on test patients. To take part, set limits.share_scores: true"
        return (
            "in a secure sum, for publication: a noisy histogram of the public model's scores by"
            " class, for which test patients spend the same epsilon as training patients"
        )
    if config.limits.share_scores and not outline.has_private_statistics:
        return f"to all members: {'; '.join(SCORE_VALUES)}"
    return "no scores on test patients"


def list_reconstruction_risks(outline: ScenarioSummary) -> Iterator[str]:
    """Yield warnings about who could reconstruct images without differential privacy."""
    yield (
        "whoever made the weights or the network can have made them so that images and their labels"
        " can be reconstructed from what leaves"
    )
    if outline.shares_body:
        yield "so can any member, with the parameters that it sends and this site then trains"
