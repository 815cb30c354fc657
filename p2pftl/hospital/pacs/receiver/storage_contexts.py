"""Negotiate every storage class and transfer syntax that a sender proposes.

pynetdicom has a switch for this, but it acts on the whole process, and takes the sender's first
transfer syntax even if that is lossy. Needs the extra `hospital`.
"""

from collections import defaultdict
from typing import Any

from p2pftl.data.dicom.dicom_file import EXPLICIT_LITTLE_ENDIAN, IMPLICIT_LITTLE_ENDIAN
from p2pftl.data.dicom.pixels import can_decode

STORAGE_SERVICE = "1.2.840.10008.4.2"
# the best first: uncompressed, JPEG Lossless, JPEG 2000 and JPEG-LS without loss, RLE
_PREFERRED = (
    *(EXPLICIT_LITTLE_ENDIAN, IMPLICIT_LITTLE_ENDIAN),
    *(f"1.2.840.10008.1.2.{end}" for end in ("4.70", "4.57", "4.90", "4.80", "5")),
)


def accept_storage_classes(link: Any) -> None:
    """Accept each storage class that a sender proposes, in the best proposed transfer syntax."""
    from pynetdicom import build_context

    link.acceptor.supported_contexts = [
        *link.acceptor.supported_contexts,
        *(
            build_context(sop_class, sorted(syntaxes, key=_rank_syntax))
            for sop_class, syntaxes in _list_storage_classes(link).items()
        ),
    ]


def register_storage_sop_classes(event: Any) -> dict[str, Any]:
    """Map proposed SOP classes to the storage service, so pynetdicom accepts unknown ones."""
    from pynetdicom.pdu_primitives import SOPClassCommonExtendedNegotiation

    items = {}
    for sop_class in _list_storage_classes(event.assoc):
        items[sop_class] = item = SOPClassCommonExtendedNegotiation()
        item.sop_class_uid = sop_class
        item.service_class_uid = STORAGE_SERVICE
    return items


def _list_storage_classes(link: Any) -> dict[str, list[str]]:
    """Return the proposed transfer syntaxes for each storage or unknown SOP class."""
    from pynetdicom.service_class import ServiceClass, StorageServiceClass
    from pynetdicom.sop_class import uid_to_service_class

    found: dict[str, list[str]] = defaultdict(list)
    for context in link.requestor.primitive.presentation_context_definition_list:
        service = uid_to_service_class(context.abstract_syntax)
        if service is ServiceClass or issubclass(service, StorageServiceClass):
            found[context.abstract_syntax] += context.transfer_syntax
    return found


def _rank_syntax(syntax: str) -> tuple[bool, int]:
    place = _PREFERRED.index(syntax) if syntax in _PREFERRED else len(_PREFERRED)
    return not can_decode(syntax), place
