"""Backbones of timm, transformers and torchvision by name.

`hub` fetches their files, `libraries` builds them, and `network` puts a head on their `blocks`.
"""
