"""Parse YAML scalars strictly, rejecting ambiguous numbers and dates."""

import re

from p2pftl.core import codes

Scalar = str | int | float | bool | None

_NULL = frozenset({"", "~", "null", "Null", "NULL"})
_TRUE = frozenset({"true", "True", "TRUE"})
_FALSE = frozenset({"false", "False", "FALSE"})
_INTEGER = re.compile(r"[-+]?(0|[1-9](_?[0-9])*)")
_BASED = re.compile(r"0x[0-9a-fA-F]+|0o[0-7]+")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9](_?[0-9])*(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_NOT_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_OCTAL = re.compile(r"[-+]?0[0-9_]+")
_CLOCK = re.compile(r"[-+]?[0-9][0-9_]*(:[0-5]?[0-9])+(\.[0-9]*)?")
_THOUSANDS = re.compile(r"[-+]?[1-9][0-9]{0,2}\.[0-9]00")  # decimals are rarely typed so
_DATE = re.compile(r"[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}([Tt ].*)?")


class ScalarError(Exception):
    """An ambiguous YAML scalar, such as `010` or a date."""

    def __init__(self, code: str, problem: str, fix: str) -> None:
        super().__init__(code)
        self.code = code
        self.problem = problem
        self.fix = fix


def parse_scalar(text: str) -> Scalar:
    """Parse an unquoted YAML scalar into None, a bool, a number or a string.

    Raises:
        ScalarError: E111 (010, 1:30, 1.000), E112 (a date), E113 (not finite), E118 (too long)
    """
    if text in _NULL:
        return None
    if text in _TRUE or text in _FALSE:
        return text in _TRUE
    if _NOT_FINITE.fullmatch(text):
        raise ScalarError(
            codes.NON_FINITE_NUMBER, f"{text}: a number must be finite", "write a finite number"
        )
    if _DATE.fullmatch(text):
        problem = f"{text}: the unquoted value looks like a date"
        raise ScalarError(codes.AMBIGUOUS_TEXT, problem, f'quote it: "{text}"')
    if _OCTAL.fullmatch(text) and text.strip("+-_0123456789") == "":
        plain = text.replace("_", "").lstrip("+-").lstrip("0") or "0"
        raise ScalarError(
            codes.AMBIGUOUS_NUMBER,
            f"{text}: some programs read a number with a leading zero as octal",
            f'write {plain}, or "{text}" for text; a number has no comma, as in 0.05 or 250000',
        )
    if _THOUSANDS.fullmatch(text):
        problem = f"{text}: the point may mark the decimals or the thousands"
        fix = f"write {float(text):g} or {text.replace('.', '')}"
        raise ScalarError(codes.AMBIGUOUS_NUMBER, problem, fix)
    if _CLOCK.fullmatch(text):
        raise ScalarError(
            codes.AMBIGUOUS_NUMBER,
            f"{text}: some YAML parsers read digits with colons as a number in base 60",
            f'write seconds as one number, or "{text}" for text',
        )
    return _parse_number(text)


def _parse_number(text: str) -> Scalar:
    if _INTEGER.fullmatch(text) or _BASED.fullmatch(text):
        if len(text) > 64:
            raise ScalarError(
                codes.OUT_OF_RANGE,
                f"a number of {len(text)} digits is too large",
                "write at most 64 digits",
            )
        return int(text, 0)
    if not _FLOAT.fullmatch(text) or text in {".", "+", "-"}:
        return text
    number = float(text)
    if abs(number) == float("inf"):
        raise ScalarError(
            codes.NON_FINITE_NUMBER,
            f"{text}: the number is too large for a finite float",
            "write a number below 1.8e308",
        )
    is_whole = "." not in text and number.is_integer()  # 1e3 is allowed where 1000 is
    return int(number) if is_whole else number
