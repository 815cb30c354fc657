"""Compare the names of those who give out PatientIDs."""

from __future__ import annotations

import re


def simplify_issuer(name: str) -> str:
    """Return the letters and digits of an issuer or institution, which is typed at each scanner."""
    return re.sub(r"[\W_]", "", name.casefold())
