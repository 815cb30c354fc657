from tests.support.live.unfederated_sites import desk, template

__all__ = ["desk", "template"]
