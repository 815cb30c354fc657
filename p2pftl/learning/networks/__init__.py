"""Backbones and user networks behind one flat parameter vector, and pretrained weights.

May import `learning.config`, `learning.transfer`, `learning.torch_setup` and `core`.
"""
