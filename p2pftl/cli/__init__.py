"""The `p2pftl` command line: options, help and exit codes, without logic of its own.

May import every other package. Slow imports stand inside the commands that need them.
Modules with commands do not postpone annotations, because typer would parse each several times.
"""
