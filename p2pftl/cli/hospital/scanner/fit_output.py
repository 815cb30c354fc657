"""Format and save the result of `p2pftl twin fit` as a part of a scenario file."""

import textwrap
import zlib
from pathlib import Path

import yaml

from p2pftl.core import codes
from p2pftl.core.errors import UsageError, describe_os_error
from p2pftl.data.kernel_table import Gain
from p2pftl.hospital.simulator.fit import TOLERANCE, ScannerFit
from p2pftl.hospital.simulator.kernel_pair import KernelPairFit
from p2pftl.reporting.results.formatting import format_count

_ROWS = {
    "mean": ("water, HU", 1),
    "sd": ("noise, HU", 2),
    "mtf50": ("MTF50, 1/mm", 3),
    "nps_f": ("NPS, 1/mm", 3),
}


def name_fitted_kernel(twin: str) -> str:
    """Choose a name for the CT reconstruction kernel that was fitted to a twin's scanner.

    Kernel names have at most 16 characters and no dots.
    """
    if len(twin) <= 12 and "." not in twin:
        return f"{twin}-fit"
    return f"fit-{zlib.crc32(twin.encode()):08x}"


def format_scanner_fit(fit: ScannerFit, twin: str) -> str:
    """Format fitted CT scanner settings as YAML for a scenario file.

    The text has the sections `twins` and `kernels`, with the fit's quality in comments.
    """
    comments = [
        f"Fitted to {format_count(fit.image_count, 'image')} of {fit.title}",
        f"{'':12}  measured  simulated",
    ]
    for name, (title, digits) in _ROWS.items():
        measured = fit.measured[name]
        simulated = fit.simulated[name]
        row = f"{title:12}  {measured:z8.{digits}f}  {simulated:z9.{digits}f}"
        if name != "mean":
            row += f"  {100 * (simulated / measured - 1):+z3.0f} %"
        comments.append(row)
    comments += fit.notes
    if not fit.matches:
        comments.append(f"POOR FIT: noise or MTF50 differs by more than {100 * TOLERANCE:g} %.")
    entry = fit.settings.describe()
    del entry["speed"]
    entry["rescan"] = False  # the scanner's own images already show these settings
    kernels = {
        name: {"group": kernel.group, "mtf": [list(point) for point in kernel.mtf]}
        for name, kernel in fit.settings.kernels.items()
    }
    text = "".join(f"# {line}\n" for line in comments)
    text += yaml.safe_dump({"twins": {twin: entry}}, sort_keys=False)
    return text + yaml.safe_dump({"kernels": kernels}, default_flow_style=None)


def format_kernel_pair_fit(fit: KernelPairFit) -> str:
    """Format two measured kernels as the section `kernels`, with the fit's quality in comments."""
    tested = "on positions left out of a trial fit" if fit.positions > 1 else "on the same slice"
    lines = [
        f"# Fitted to {format_count(fit.positions, 'position')} of one scan.",
        f"# RMS difference from the real images in the body, {tested}:",
    ]
    for one in fit.conversions:
        line = f"# {one.old} to {one.new}: {one.difference:.1f} HU before"
        if one.error is not None:
            line += f", {one.error:.1f} HU after"
        lines.append(line if one.is_usable else f"{line}. LEFT OUT: {one.old} lacks the detail.")
    lines.append("kernels:")
    for name, kernel in fit.kernels.items():  # quoted, because a name can look like a number
        lines += [f'  "{name}":', f"    group: {kernel.group}"]
        if kernel.mtf:
            lines += ["    mtf:", _format_points(kernel.mtf, 6)]
        for other, gain in kernel.gain_from.items():
            lines += ["    gain_from:", f'      "{other}":', _format_points(gain, 8)]
    return "\n".join(lines) + "\n"


def _format_points(points: Gain, indent: int) -> str:
    text = ", ".join(f"[{frequency:g},{value:g}]" for frequency, value in points)
    return textwrap.indent(textwrap.fill(f"[{text}]"), " " * indent)


def save_scanner_fit(text: str, path: Path) -> None:
    """Write the fitted scanner settings to a new YAML file.

    Raises:
        UsageError: E601 if the file exists, E510 if it cannot be written
    """
    fix = "choose another --out"
    try:
        with path.open("x", encoding="utf-8") as file:
            file.write(text)
    except FileExistsError:
        problem = "the output file already exists"
        raise UsageError(codes.OUTPUT_EXISTS, problem, where=path.name, fix=fix) from None
    except OSError as failure:
        problem = f"the output file cannot be written ({describe_os_error(failure)})"
        raise UsageError(codes.OUTPUT_NOT_WRITABLE, problem, where=path.name, fix=fix) from None
