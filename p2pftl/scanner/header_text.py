"""De-identify header texts: keep known names of models, software and modes, hash all others.

Free text can contain the name of a person or a hospital, so it must not reach a log, a state or a
message.
"""

import hashlib
import hmac
import re
from dataclasses import dataclass, field

from p2pftl.data.dicom.kernels import Vendor

HASH_PREFIX = "unknown-"  # marks a text that was replaced by its hash


@dataclass(frozen=True)
class HashSalt:
    """A secret hashing key that prevents serial numbers and UIDs from being guessed."""

    key: bytes = field(repr=False)

    def hash_text(self, *parts: str) -> str:
        """Return a keyed hash of `parts`, 24 hexadecimal digits."""
        text = "\0".join(f"{len(part)}:{part}" for part in parts)
        data = text.encode(errors="surrogatepass")  # as in a file name that is not UTF-8
        return hmac.new(self.key, data, hashlib.sha256).hexdigest()[:24]


# words of product names
_FAMILIES: dict[Vendor, str] = {
    "SIEMENS": (
        "SOMATOM|Definition|Sensation|Emotion|Force|Drive|Edge|Plus|Flash|AS\\+?|Perspective|"
        "Scope|Spirit|Balance|Volume|Zoom|Open|Confidence|Duo|go\\.(?:Now|Up|All|Top|Sim|Open"
        " Pro)|X\\.(?:cite|ceed)|Pro\\.Pulse|NAEOTOM|Alpha|Biograph|mCT|Vision|Horizon"
    ),
    "GE": (
        "LightSpeed|Light|Speed|VCT|BrightSpeed|Discovery|CT|HD|HiSpeed|Revolution|Optima|Apex|"
        "EVO|Ascend|Frontier|Maxima|ACTs?|ES|GSI|"
        "QX/i|Pro|Plus|Ultra|RT|Xtra|XT|Elite|Power|RP|MI|ST|STE|Synergy"
    ),
    "PHILIPS": (
        "Brilliance|Ingenuity|Core|iCT|SP|Elite|IQon|Spectral|CT|Incisive|Access|MX|Mx8000|IDT|"
        "Big|Bore|Oncology|Gemini|TF|GXL|"
        "Vereos|Precedence|Air|Power|Slice"
    ),
    "TOSHIBA": (
        "Aquilion|ONE|PRIME|SP|LB|RXL|CX|CXL|Lightning|Lite|Start|Serve|Precision|Vision|PRISM|"
        "GENESIS|Insight|Activion|Alexion|"
        "Asteion|Astelion|Super|Multi|Edition|Large|Bore|Exceed|Auklet|Cartesion|Prime"
    ),
    "OTHER": "(?!)",
}

_SOFTWARE: dict[Vendor, str] = {
    "SIEMENS": r"(?:syngo )?(?:CT )?(?:V[A-Z]?\d{2}[A-Z]?(?:_SP\d{1,2}[A-Z]?)?|20\d\d[A-Z])",
    "GE": r"\d{2}[A-Z]{2}\d{1,2}\.\d{1,2}"
    r"|(?:vct|gmp|hde|rev)_(?:alpha|beta|gamma|delta|epsilon|zeta|eta|theta|vct)\.\d{1,3}"
    r"|(?:revo|coreload|pet_columbia)\.\d{1,3}|LightSpeedApps\d{3}\.\d{1,2}_H\d(?:\.\d)?M\d",
    "PHILIPS": r"\d(?:\.\d{1,2}){1,3}",
    "TOSHIBA": r"V\d{1,2}\.\d{2}[A-Z]{2}\d{3}",
    "OTHER": r"(?!)",
}

# known values of FilterType
_FILTERS = frozenset(
    {
        "BODY FILTER",
        "HEAD FILTER",
        "MEDIUM FILTER",
        "SMALL FILTER",
        "LARGE",
        "MEDIUM",
        "SMALL",
        "FLAT",
        "WEDGE",
        "WEDGE_1",
        "WEDGE_2",
        "WEDGE_3",
        "BUTTERFLY",
        "STRIP",
        "MULTIPLE",
        "NONE",
        "0",
        "1",
        "2",
        "3",
        "A",
        "B",
        "C",
        "D",
        "E",
        "L",
        "UA",
        "UB",
    }
)
# known values of ExposureModulationType
_MODULATION = frozenset(
    {
        "NONE",
        "ANGULAR",
        "LONGITUDINAL",
        "ANGULAR_LONG",
        "LONG_ANGULAR",
        "XYZ_EC",
        "XY_EC",
        "Z_EC",
        "3D",
        "AUTO_MA",
        "SMART_MA",
        "ECG",
        "ECG_BASED",
        "ORGAN_BASED",
        "ACS",
        "Z_DOM",
        "D_DOM",
        "Z-DOM",
        "D-DOM",
    }
)
_NUMBER = r"(?:[ -]?\d{1,3}[+PR]?)?"
_ITERATIVE = (
    "ASIR",
    "VEO",
    "IDOSE",
    "IMR",
    "SAFIRE",
    "ADMIRE",
    "IRIS",
    "AIDR",
    "FIRST",
    "ITERATIVE",
    "QIR",
    "MBIR",
)
_DEEP = ("AICE", "TRUEFIDELITY", "DLIR", "DEEP", "PRECISE IMAGE")


def clean_model_name(vendor: Vendor, text: str, salt: HashSalt) -> str | None:
    """Return a model name if it consists of product names of the vendor, else "unknown-HASH"."""
    word = rf"(?:{_FAMILIES[vendor]}){_NUMBER}"
    return _match_or_hash(rf"{word}(?:[ /_-]?{word})*", text, salt, "model")


def describe_model(vendor: str | None, model: str | None) -> str:
    """Format vendor and model for display, replacing a hashed model name by a placeholder."""
    if vendor == "OTHER":
        return "other vendor"
    if model and model.startswith(HASH_PREFIX):
        model = "(model not recognised)"
    return " ".join(filter(None, (vendor, model)))


def normalize_model_name(text: str) -> str:
    """Remove case, spaces and punctuation: "Brilliance 16" and "BRILLIANCE16" are one model."""
    return "".join(filter(str.isalnum, text.lower()))


def clean_software_version(vendor: Vendor, text: str, salt: HashSalt) -> str | None:
    """Return a software version if it has the format of the vendor, else "unknown-HASH".

    A change of the version is visible in both cases.
    """
    return _match_or_hash(_SOFTWARE[vendor], text, salt, "software")


def clean_beam_filter(text: str) -> str | None:
    """Return the beam filter name if it is known, "other" if not, or None if empty."""
    return _match_known_name(text, _FILTERS)


def clean_modulation(text: str) -> str | None:
    """Return the tube current modulation type if known, "other" if not, or None if empty."""
    return _match_known_name(text, _MODULATION)


def classify_reconstruction(method: str, kernel: str, vendor: Vendor) -> str | None:
    """Infer the reconstruction type from the method and kernel names, or return None."""
    method = method.upper().replace("-", " ")
    if any(word in method for word in _DEEP):
        return "deep learning"
    siemens_iterative = vendor == "SIEMENS" and re.fullmatch(
        r"[IJQ][a-z]?\d{2}[a-z]?(?:\\\d)?", kernel
    )
    if siemens_iterative or any(word in method for word in _ITERATIVE):
        return "iterative"
    if method in ("FBP", "FILTER BACK PROJECTION", "FILTER_BACK_PROJ"):
        return "filtered backprojection"
    return None


def _match_or_hash(pattern: str, text: str, salt: HashSalt, kind: str) -> str | None:
    text = " ".join(text.split())
    if not text:
        return None
    if len(text) <= 64 and re.fullmatch(pattern, text, re.IGNORECASE):
        return text
    return f"{HASH_PREFIX}{salt.hash_text(kind, text)[:8]}"


def _match_known_name(text: str, names: frozenset[str]) -> str | None:
    text = " ".join(text.upper().split())
    if not text:
        return None
    return text if text in names else "other"
