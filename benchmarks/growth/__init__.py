"""Cost with many twins, a large model and several threads, on one small project."""
