"""Connect a site to its PACS: receive, de-identify and label studies, and return results.

A PACS is a hospital's image archive. A PACS result ("answer" in names, settings and the log) is a
DICOM object with the model's prediction for one series. The "originals" are the received files that
still identify the patient. The "index" is the site's SQLite database (see `store`).

May import `inference` and the packages below it. Models run only in the separate PyTorch process
that `run_with_torch` calls.
"""
