"""Recognise how the images, labels, masks and boxes of a folder are laid out.

`image_folder` lists the images. The other modules find their classes, masks or boxes. Errors never
contain the name of a file or subfolder, because it could identify a patient.

May import `data`, and the options and columns of `importing`.
"""
