"""The `p2pftl` command line: options, help texts and exit codes.

May import every other package. Slow imports are placed inside the commands that need them.
Modules with commands do not postpone annotations, because typer would parse each several times.
"""
