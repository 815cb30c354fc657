"""Times of the common commands for each kind of task."""
