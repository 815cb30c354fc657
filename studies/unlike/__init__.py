"""Whether twins with unlike networks gain from exchanging predictions on public images."""

from p2pftl.reporting.report.figures.figure import Chart
from p2pftl.reporting.results.formatting import format_bytes
from p2pftl.reporting.results.table import Table
from studies.layout import chart_means, format_difference, format_interval, format_search
from studies.study import Results, Study
from studies.unlike.measurement import measure

METHODS = {"local": "alone", "longer": "alone, twice the steps", "fedmd": "fedmd"}
NETWORKS = {"Siemens": "SqueezeNet", "Philips": "compact", "Toshiba": "LeNet"}


def build_tables(results: Results) -> dict[str, Table]:
    scores = []
    tuning = []
    for twin, network in NETWORKS.items():
        for name, title in METHODS.items():
            own = results[twin][name]
            row = [f"{twin}, {network}", title]
            auroc = [format_interval(own["auroc"]), format_difference(own["auroc"])]
            scores.append([*row, *auroc, format_bytes(own["bytes_sent"])])
            tuning.append([*row, *format_search(own)])
    diameter = format_interval(results["no image"]["diameter"]["auroc"])
    scores.append(["no network", "diameter alone", diameter, "", ""])
    to_longer = [
        [f"{twin}, {network}", format_difference(results[twin]["fedmd"]["to_longer"])]
        for twin, network in NETWORKS.items()
    ]
    return {
        "scores": Table(["twin", "method", "AUROC", "difference", ">sent"], scores),
        "longer": Table(["twin", "fedmd minus alone with twice the steps"], to_longer),
        "tuning": Table(["twin", "method", "learning rate (AUROC)", ">chosen"], tuning),
    }


def build_panels(results: Results) -> list[Chart]:
    return [
        chart_means(results[twin], METHODS, "auroc", f"AUROC of {network}")
        for twin, network in NETWORKS.items()
    ]


STUDY = Study({}, build_tables, build_panels, measure)
