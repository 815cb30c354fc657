from tests.support.hospital.unfederated_sites import sites_folder, template

__all__ = ["sites_folder", "template"]  # fixtures
