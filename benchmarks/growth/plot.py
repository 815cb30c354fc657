"""Plot the cost of a round against the number of twins."""

from collections.abc import Sequence
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure
from matplotlib.ticker import NullFormatter, ScalarFormatter

from benchmarks.results import Row, middle


def plot_cost(rows: Sequence[Row], file: Path) -> None:
    """Draw each method's median CPU seconds on logarithmic axes, beside a proportional cost."""
    figure = Figure(figsize=(5.5, 3.4), layout="constrained")
    axes = figure.subplots()
    for method in dict.fromkeys(row["method"] for row in rows):
        own = [row for row in rows if row["method"] == method]
        twins = [row["twins"] for row in own]
        seconds = [middle(row["cpu_s"]) for row in own]
        axes.loglog(twins, seconds, marker="o", label=method)
        proportional = [seconds[0] * count / twins[0] for count in twins]
        (guide,) = axes.loglog(twins, proportional, color="grey", linestyle=":", zorder=1)
    guide.set_label("proportional to the twins")
    axes.set_xticks(twins, [f"{count:,}" for count in twins])
    axes.set_xticks([], minor=True)
    axes.yaxis.set_major_formatter(ScalarFormatter())
    axes.yaxis.set_minor_formatter(NullFormatter())
    axes.set(xlabel="twins", ylabel="CPU seconds of a round")
    axes.legend(frameon=False)
    with rc_context({"svg.fonttype": "none", "svg.hashsalt": "p2pftl"}):
        figure.savefig(file, metadata={"Date": None})
