from tests.live.consent.conftest import desk, template

__all__ = ["desk", "template"]
