"""Self-signed certificates and TLS contexts. The member list is the only trust store."""

import os
import ssl
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from p2pftl.core.utils.atomic_write import write_atomically

# The period is so long that a wrong clock cannot lock a site out. A certificate is revoked by
# removing its site from the member list.
VALIDITY = datetime(2000, 1, 1, tzinfo=UTC), datetime(9999, 12, 31, tzinfo=UTC)


def write_identity(file: Path, site: str) -> None:
    """Write a new P-256 key and its certificate to one PEM file, readable by its owner only."""
    key = ec.generate_private_key(ec.SECP256R1())
    # OpenSSL looks up trusted certificates by subject, so each new key needs a unique subject.
    subject = f"{site[:40]} {os.urandom(8).hex()}"
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, subject)])
    certificate = (
        x509.CertificateBuilder(
            name, name, key.public_key(), x509.random_serial_number(), *VALIDITY
        )
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    write_atomically(file, [secret, certificate.public_bytes(pem)], mode=0o600, durable=True)


def read_certificate(file: Path) -> bytes:
    """Return the certificate in an identity file, in DER format.

    Raises:
        OSError: if the file cannot be read
        ValueError: if it has no certificate
    """
    certificate = x509.load_pem_x509_certificate(file.read_bytes())
    return certificate.public_bytes(serialization.Encoding.DER)


@lru_cache(maxsize=256)
def check_certificate(der: bytes) -> bytes:
    """Validate that a DER certificate is usable and is not a CA certificate, and return it.

    Raises:
        ValueError: if OpenSSL cannot load the certificate, or it could sign other certificates
    """
    try:
        extensions = x509.load_der_x509_certificate(der).extensions
        is_authority = extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=der)
    except x509.ExtensionNotFound, x509.DuplicateExtension, x509.InvalidVersion, ssl.SSLError:
        raise ValueError("the TLS certificate is malformed or unsupported") from None
    if is_authority:
        raise ValueError("a site's TLS certificate must not be a certificate authority")
    return der


def make_tls_context(identity: Path, trusted: bytes, *, is_server: bool) -> ssl.SSLContext:
    """Return a context for mutual TLS 1.3.

    Args:
        identity: file from `write_identity`
        trusted: the accepted peer certificates in DER format, concatenated
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # a site is known by its whole certificate, not by a name
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(identity)
    context.load_verify_locations(cadata=trusted)
    return context
