"""Normalise the names of the institutions that issue PatientIDs."""

import re


def simplify_issuer(name: str) -> str:
    """Reduce an issuer or institution name to lower-case letters and digits.

    The name is typed in at each scanner, so its spelling varies.
    """
    return re.sub(r"[\W_]", "", name.casefold())
