"""Define the `doctor` command: report the installation, and train one step."""

from p2pftl.core.utils.progress import track_activity
from p2pftl.core.utils.terminal_text import print_text

WIDTH = 80  # terminal columns
LABEL_WIDTH = 14


@track_activity("checking this machine")
def doctor() -> int:
    """Check the installation and the GPU with one training step."""
    from textwrap import wrap

    from p2pftl.experiments.runner.doctor import examine_installation

    for label, text in examine_installation():
        room = WIDTH - LABEL_WIDTH - len(" \\")
        lines = wrap(text, room, break_long_words=False, break_on_hyphens=False)
        # A command that is wrapped can still be pasted into a shell.
        joint = (" \\\n" if "pip install" in text else "\n") + " " * LABEL_WIDTH
        print_text(f"{label:<{LABEL_WIDTH}}{joint.join(lines)}".rstrip())
    return 0
