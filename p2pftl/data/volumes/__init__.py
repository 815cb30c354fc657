"""CT volumes with masks of their structures."""
