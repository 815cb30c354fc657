"""Names of the supported phantom modules and the published HU ranges of their materials.

CatPhan: The Phantom Laboratory, Catphan 503 manual (2017), "Sensitometry" and "CTP486"; the bone
inserts of the CatPhan 604 as in pylinac 3.49. ACR: CT accreditation program, phantom criteria.
CTP486 takes the ACR's limit for uniformity.
Not all were checked against the originals: see docs/how-to/monitor-scanner.md.
"""

CATPHAN = "CatPhan"
ACR = "ACR"
CTP404 = "CatPhan CTP404"
ACR_MODULE_1 = "ACR module 1"
UNIFORM_MODULES = {CATPHAN: "CatPhan CTP486", ACR: "ACR module 3"}

PUBLISHED_RANGES: dict[str, dict[str, tuple[float, float]]] = {
    CTP404: {
        "air": (-1046, -986),
        "pmp": (-220, -172),
        "ldpe": (-121, -87),
        "polystyrene": (-65, -29),
        "water": (-7, 7),
        "acrylic": (92, 137),
        "bone_20": (211, 263),
        "delrin": (344, 387),
        "bone_50": (667, 783),
        "teflon": (941, 1060),
    },
    ACR_MODULE_1: {
        "air": (-1005, -970),
        "polyethylene": (-107, -84),
        "water": (-7, 7),
        "acrylic": (110, 135),
        "bone": (850, 970),
    },
    UNIFORM_MODULES[CATPHAN]: {"centre": (-20, 20), "edge": (0, 5)},
    UNIFORM_MODULES[ACR]: {"centre": (-7, 7), "edge": (0, 5)},
}


def find_published_ranges(module: str, kvp: float | None) -> dict[str, tuple[float, float]]:
    """Return the published (lowest, highest) HU of each measurement of a phantom module.

    Outside 120 to 130 kV, only the ranges for air, water and edge uniformity apply. Air and water
    define the HU scale at every voltage, whereas the CT numbers of plastics depend on it.
    """
    usual = kvp is not None and 119.5 <= kvp <= 130.5
    ranges = PUBLISHED_RANGES[module]
    return {name: ranges[name] for name in ranges if usual or name in ("air", "water", "edge")}
