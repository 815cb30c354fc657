"""A Pascal VOC annotation."""

VOC = (
    "<annotation><object><name>A</name><bndbox><xmin>{}</xmin><ymin>5</ymin>"
    "<xmax>16</xmax><ymax>12</ymax></bndbox></object></annotation>"
)
