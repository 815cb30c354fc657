"""Receive DICOM objects, de-identify them and record them in the site's index.

`reception` acknowledges each object once it is safely in the `inbox`. The `worker` then stores it
(`filing`) and decides when its series is complete (`completion`). `service` runs both sides.

May import the same packages as `pacs`, but never torch.
"""
