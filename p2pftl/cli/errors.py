"""Turn the exceptions of a command into one-line messages and exit codes."""

import errno
import os
import sys
import tempfile
import traceback
from contextlib import suppress
from typing import Any

import typer
from typer.core import TyperGroup, TyperOption

from p2pftl.core import codes
from p2pftl.core.errors import (
    OUTPUT_IS_LOG_VARIABLE,
    P2pftlError,
    UsageError,
    explain_full_disk,
    explain_out_of_memory,
)
from p2pftl.core.plugins.policy_files import locate_user_error
from p2pftl.core.utils.library_versions import find_typer_error
from p2pftl.core.utils.log_file import format_traceback
from p2pftl.core.utils.logs import isolate_command_logging, show_notices
from p2pftl.core.utils.optional import suggest_install
from p2pftl.core.utils.terminal_text import escape_control_characters, print_text
from p2pftl.reporting.report.terminal.progress_bar import show_progress

DEBUG_VARIABLE = "P2PFTL_DEBUG"
PATH_ERRNOS = (errno.ENAMETOOLONG, errno.ELOOP)
MAX_NAME_LENGTH = 60


def _hide_flag_types(command: Any, ctx: Any) -> None:
    """Keep typer from showing `<bool>` beside flags, which take no value."""
    for parameter in command.get_params(ctx):
        if isinstance(parameter, TyperOption) and parameter.is_flag:
            parameter.metavar = ""
    if isinstance(command, TyperGroup):
        for subcommand in command.commands.values():
            _hide_flag_types(subcommand, ctx)


def _share_verbose(group: TyperGroup) -> None:
    """Add the -v option to every subcommand, so that it is accepted in any position."""
    for command in group.commands.values():
        command.params += [
            one for one in group.params if one.name == "verbose" and one not in command.params
        ]
        if isinstance(command, TyperGroup):
            _share_verbose(command)


class ErrorHandlingGroup(TyperGroup):
    """Command group that reports every error in one line and with an exit code."""

    def main(self, *args: Any, **options: Any) -> Any:
        with isolate_command_logging():
            return super().main(*args, **options)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        _hide_flag_types(self, ctx)
        _share_verbose(self)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        ctx.with_resource(show_notices())  # on one stack with -v, so that both unwind in order
        try:
            with show_progress():
                code = super().invoke(ctx)
            flush_stdout()
        except P2pftlError as error:
            if _shows_tracebacks():
                print_text(traceback.format_exc(), sys.stderr)
            is_log = OUTPUT_IS_LOG_VARIABLE in os.environ
            shown = explain_full_disk(error) or error
            _print_error(shown.format_for_files() if is_log else str(shown))
            if shown.answers and not is_log:
                print_text("Run the command again with the options of one line:", sys.stderr)
                for answer in shown.answers:
                    print_text(f"  {answer}", sys.stderr)
            # After exit code 2, systemd leaves a node to its operator instead of restarting it.
            raise typer.Exit(1 if error.code == codes.RAY_DIED else 2) from None
        except KeyboardInterrupt:
            _print_error("interrupted")
            raise typer.Exit(130) from None
        except BrokenPipeError:
            close_stdout()
            raise typer.Exit(1) from None
        except typer.Exit, typer.Abort:
            raise
        except find_typer_error() as error:  # a usage error, which typer prints
            error.message = escape_control_characters(error.message)
            raise
        except Exception as error:
            # Problems that the user can fix exit with code 2. Anything else is unexpected.
            if isinstance(error, OSError) and error.errno in PATH_ERRNOS:
                name = str(error.filename or "")[:MAX_NAME_LENGTH]
                reason = f"the path cannot be used: {os.strerror(error.errno).lower()}"
                _print_error(
                    str(
                        UsageError(
                            codes.FILE_NOT_ACCESSIBLE, reason, where=name, fix="give another path"
                        )
                    )
                )
                raise typer.Exit(2) from None
            if full := explain_full_disk(error):
                close_stdout()
                _print_error(str(full))
                raise typer.Exit(2) from None
            if known := explain_out_of_memory(error):
                _print_error(str(known))
                raise typer.Exit(2) from None
            if command := suggest_install(error):  # such as an import inside a user's function
                reason = "a package is not installed"
                _print_error(str(UsageError(codes.USER_CODE_NOT_LOADED, reason, fix=command)))
                raise typer.Exit(2) from None
            _print_error(_log_unexpected_error(error))
            raise typer.Exit(1) from None
        raise typer.Exit(code if isinstance(code, int) else 0)


def _print_error(line: str) -> None:
    """Print one line to stderr, in red on a terminal."""
    from p2pftl.reporting.report.terminal.console import TerminalConsole

    with suppress(OSError, ValueError):
        TerminalConsole(stderr=True).print(" ".join(line.split()), style="red", soft_wrap=True)


def _log_unexpected_error(error: Exception) -> str:
    """Write the traceback to a private log file, and return a one-line error message.

    Exception messages are omitted from the log, because they may contain patient data. With
    P2PFTL_DEBUG=1, the full traceback is printed instead.
    """
    if _shows_tracebacks():
        print_text(traceback.format_exc(), sys.stderr)
        return f"unexpected {type(error).__name__}"
    try:
        handle, path = tempfile.mkstemp(prefix="p2pftl-", suffix=".log")
        with os.fdopen(handle, "w") as log:
            log.writelines(format_traceback(error))
    except OSError:
        path = "nowhere (no temporary folder)"
    log_hint = f"log at {path}; {DEBUG_VARIABLE}=1 shows the full traceback"
    if place := locate_user_error(error):
        return f"{type(error).__name__} at {place}, in code of the scenario: {log_hint}"
    return f"unexpected {type(error).__name__}: {log_hint}; please report it"


def flush_stdout() -> None:
    if sys.stdout is not None:
        sys.stdout.flush()


def close_stdout() -> None:
    """Redirect stdout to the null device, so that a broken pipe raises no error at exit."""
    with suppress(OSError, ValueError, AttributeError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _shows_tracebacks() -> bool:
    """Return whether the user wants tracebacks, and they go to the terminal and not to a log."""
    return os.environ.get(DEBUG_VARIABLE) == "1" and OUTPUT_IS_LOG_VARIABLE not in os.environ
