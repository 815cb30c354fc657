"""Guess how a data folder is laid out, once, and write the result where the user can correct it.

Guessing can never be complete, so no run guesses. `p2pftl new` and `p2pftl import` call this
package, and a run reads only the table or COCO file that they have written, as nnU-Net reads only
the output of its converters.

May import `data` and `scenario`. Neither of them, nor the runner, may import this package.
"""
