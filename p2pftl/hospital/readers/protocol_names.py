"""De-identify scan protocol names with an allow list of words.

A protocol name is free text, and operators sometimes type patient names and numbers into it. A deny
list cannot catch these. A word is therefore kept only if it is in the lists below, and a number
only if it has a unit. For example, "Chest Smith 5mm" becomes "Chest * 5mm". A site can allow its
own protocol names with patterns.
"""

import re
import unicodedata
from collections.abc import Sequence
from fnmatch import fnmatchcase

HIDDEN = "*"
MAX_NAME_LENGTH = 64  # as DICOM's ProtocolName

_ANATOMY = """
    abd abdo abdomen abdominal adrenal adrenals ankle aorta aortic arm artery bladder body bone
    bones bowel brain cap cardiac carotid carotids cerebral cervical chest colon coronary cranial
    cspine dental ear elbow entire extremities extremity face facial femur foot hand head heart hip
    hips iac jaw joint kidney kidneys knee kub larynx leg legs limb liver lower lspine lumbar lung
    lungs mandible mastoid ncap neck neuro orbit orbits pancreas pel pelvic pelvis petrous prostate
    pulmonary renal shoulder sinus sinuses skull spine tap temporal thoracic thorax tspine upper
    urinary vascular whole wholebody wrist chestabdomen chestabdpelvis abdomenpelvis headneck
    becken bws ganzkoerper ganzkorper hals herz hws knie kopf leber lunge lws niere nnh oberbauch
    schadel schaedel schulter bassin cerveau cou crane epaule foie genou poumon rachis cervicale
    lombaire columna craneo cuello torax addome collo cranio encefalo torace buik hersenen schedel
"""
_TECHNIQUE = """
    ac adult and angio angiography arterial axial baby biopsy bolus c ca calcium cancer care cbct
    child children colonography con contrast cta ctpa ct daily de delay delayed dose ds dual dynamic
    ecg embolism energy enhanced fast fdg flash gated gating gsi hel helical high hr hrct
    insp inspiration exp expiration infant intervention iv l large ld ldct localizer low lowdose
    medium monitoring multi multiphase native nc nodule non noncon obese of onco oncology oral paed
    paediatric partial pe ped pediatric peds perfusion pet phantom phase phases physics plain
    planning polytrauma portal post pre prone protocol pv qa qc radiotherapy routine rt rtp runoff
    scan score scoring scout screening seq sequence single small soft specials spi spiral staging
    standard std stone stones stroke supine surview t tavi tavr test testing thin tissue topogram
    tracking trauma triple ultra urogram urography venous volume w with without wo
    arteriell erwachsener kind km mit nativ ohne und venos venoes avec et injection sans contraste
    sin mdc senza
"""
_WORDS = frozenset((_ANATOMY + _TECHNIQUE).split())
_QUANTITY = r"\d{1,3}(?:[.,]\d{1,3})? ?(?:mm|kvp?|mas?|sec|s|min|kg|ml|phases?)|[234]d(?:ct)?"
# a quantity, a number with all its separators, a word, or a sign that is not known to be harmless
_TOKEN = re.compile(
    rf"(?P<quantity>(?:{_QUANTITY})(?![^\W_]))|\d(?:[\d.,/ -]*\d)?|[^\W\d]+|[^ ()+&,./<>-]",
    re.IGNORECASE,
)
_GE_NUMBER = re.compile(r"\d{1,2}\.\d{1,2} (?=[A-Za-z])")  # as in "5.1 Routine Chest"


def clean_protocol_name(text: str, allowed: Sequence[str] = ()) -> str:
    """Replace unknown words in a protocol name by *. Return "" if no word is known.

    Args:
        text: the name in a header or dose report
        allowed: shell patterns of names that the site allows as they are; case is ignored
    """
    text = "".join(filter(str.isprintable, text[:MAX_NAME_LENGTH])).strip()
    if any(fnmatchcase(text.lower(), pattern.lower()) for pattern in allowed):
        return text.lstrip("=+-@ ")  # a spreadsheet would take these for a formula
    # Set GE's leading protocol number aside, mask the unknown tokens, and merge adjacent masks.
    text = " ".join(re.sub(r"[_^]", " ", text).split())
    number = match[0] if (match := _GE_NUMBER.match(text)) else ""
    name = _TOKEN.sub(_clean_token, text.removeprefix(number))
    name = re.sub(r"\*[^\w()]*(?=\*)", "", name).lstrip("+-,./ ")
    if not any(map(str.isalpha, name)):
        return ""
    # beside an unknown word the number might be a part of a date of birth
    return name if HIDDEN in name else number + name


def clean_body_region(text: str) -> str:
    """Return a target region or body part in lower case, "" unless all its words are known."""
    region = clean_protocol_name(text).lower()
    return "" if HIDDEN in region else region


def label_protocol(names: Sequence[str], region: str, mode: str | None) -> str:
    """Return a display name for an exam's scan protocol.

    The body region and scan mode are added if the name is empty or partly hidden.

    Args:
        names: results of `clean_protocol_name`, the most fitting first
        region: result of `clean_body_region`
        mode: kind of scan, such as spiral
    """
    name = next(filter(None, names), "")
    if name and HIDDEN not in name:
        return name
    scan = ", ".join(filter(None, (region, mode)))
    return f"{name or 'unnamed'} ({scan})" if scan else name or "unnamed"


def _clean_token(token: re.Match[str]) -> str:
    letters = unicodedata.normalize("NFKD", token[0])
    word = "".join(letter for letter in letters if not unicodedata.combining(letter))
    parts = re.split(r"(?<=[a-z])(?=[A-Z])", word)  # Siemens writes ThoraxRoutine
    known = word.lower() in _WORDS or all(part.lower() in _WORDS for part in parts)
    return token[0] if known or token["quantity"] else HIDDEN
