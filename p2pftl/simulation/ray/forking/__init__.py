"""Fork Ray's actor processes from one process that has imported PyTorch.

Most of an actor's start is spent on imports, and most of its memory holds the imported modules.
Forks share both. Ray's `py_executable` lets another command take the place of `python`:

    driver --starts--> server.py   imports the modules that the driver names
    Ray    --starts--> client.py   sends its arguments, environment and streams to the server
    server --forks---> the actor   runs Ray's worker script with them

A client and its fork end together, so Ray may end either. Neither needs the server any longer.
A client that gets no fork becomes a new Python process, as if there were no `py_executable`.

`control.py` is the driver's side. See
https://docs.ray.io/en/latest/ray-core/handling-dependencies.html for `py_executable`.

May import: core and the rest of simulation, but not Ray.
"""
