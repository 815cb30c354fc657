"""Load backbones from timm, transformers and torchvision by name, and add a new head.

May import the rest of `learning.networks`, `learning.config` and `core`.
"""
