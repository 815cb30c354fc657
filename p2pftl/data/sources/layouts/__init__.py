"""Recognise how the images, labels and boxes of a folder are laid out.

`image_folder` lists the images. `labels` then finds their classes, and `boxes` their boxes. The
data sources and `p2pftl new` call the same functions, so all commands read a folder alike. Messages
never contain the name of a file or subfolder, because it could identify a patient.

May import the rest of `data`, but no data source.
"""
