"""Backbones of timm, transformers and torchvision by name: their files, blocks and a new head.

May import the rest of `learning.networks`, `learning.config` and `core`.
"""
