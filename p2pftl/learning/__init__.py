"""Local training: the training loop, optimizers, transfer policies and feature caches.

May import torch, `scanner` and the packages below it.
"""
