"""Names that the synthetic data sources share."""

# The old word for synthetic CT. It seeds every patient, so another spelling
# would change all images, and with them all results.
RANDOM_KEY = "phantom"
UNRENDERED = f"{RANDOM_KEY}:"  # prefix of `Sample.file` until the images are rendered
