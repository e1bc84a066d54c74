"""The cluster key: a secret file, copied to every host, that grants access to the cluster.

The file holds an EC private key and its self-signed certificate. The control plane uses the certificate for mutual TLS,
and the data plane derives its CURVE key pairs from the private key.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
import re
import stat
import tempfile
from dataclasses import dataclass, field

from ps.errors import ConfigError

CERTIFICATE_NAME = "ps"  # subject name of the certificate
FILE_BYTES_MAX = 64 << 10
KEY_ENV = "PS_KEY"
KEY_FILE_MODE = 0o600
CREATE_KEY_HINT = "Create a key with `psctl key FILE` and copy it to every host."
_BLOCK = re.compile(rb"-----BEGIN ([A-Z ]+)-----.*?-----END \1-----\n?", re.DOTALL)


class OtherKey(ConfigError):
    """The two ends of a connection have different cluster keys, or only one has a key."""


@dataclass(frozen=True)
class CurvePair:
    """A Z85-encoded CURVE key pair for one side of a data-plane connection."""

    public: bytes
    secret: bytes = field(repr=False)


@dataclass(frozen=True)
class Key:
    """A loaded cluster key.

    All servers share one CURVE pair and all clients another. Per-peer pairs would add no security, because every peer
    has the file from which they would be derived.

    Attributes:
        path: Absolute path of the key file, for passing to child processes.
        private_pem: The private key in PEM format.
        certificate_pem: The self-signed certificate in PEM format.
        servers: The CURVE pair of listening sockets.
        dialers: The CURVE pair of connecting sockets.
    """

    path: str
    private_pem: bytes = field(repr=False)
    certificate_pem: bytes = field(repr=False)
    servers: CurvePair
    dialers: CurvePair

    @property
    def certificate(self) -> bytes:
        """The certificate in DER format, as sent in a TLS handshake."""
        return base64.b64decode(b"".join(self.certificate_pem.split(b"-----")[2].split()))


def make_key(path: str) -> None:
    """Generate a cluster key and write it to a new file that only its owner can read.

    Raises:
        ConfigError: The file already exists or cannot be written.
    """
    content = _new_pem()
    try:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, KEY_FILE_MODE)
    except FileExistsError:
        raise ConfigError(
            f"{path} already exists. Choose another path: overwriting a key would lock out every host that has a copy."
        ) from None
    except OSError as error:
        raise ConfigError(f"Cannot create key file {path}: {error.strerror}. Choose another path.") from None
    try:
        with os.fdopen(fd, "wb") as file:
            os.fchmod(fd, KEY_FILE_MODE)  # override the umask
            file.write(content)
    except BaseException as error:
        os.unlink(path)
        if not isinstance(error, OSError):
            raise
        raise ConfigError(f"Cannot write key file {path} ({len(content)} bytes): {error.strerror}.") from None


def hidden(content: bytes) -> str:
    """Store `content` in an anonymous file and return a path that child processes can read until this one exits."""
    try:
        fd = os.memfd_create("ps key")
    except (AttributeError, OSError):  # some Python builds and sandboxes lack memfd_create
        directory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # keep the key off the disk if possible
        with tempfile.TemporaryFile(dir=directory) as file:
            fd = os.dup(file.fileno())
    os.fchmod(fd, KEY_FILE_MODE)
    os.write(fd, content)
    return f"/proc/{os.getpid()}/fd/{fd}"


def hidden_key() -> str:
    """Generate a temporary cluster key that exists only while this process runs, and return its path."""
    return hidden(_new_pem())


def read_key(path: str, what: str = "--key") -> Key:
    """Load and validate a cluster key file.

    Args:
        path: The key file.
        what: The flag or environment variable that supplied the path, for error messages.

    Raises:
        ConfigError: The file is unreadable, accessible to other users, or not a valid key.
    """
    content = _read(path, what)
    private_pem, certificate_pem, secret = _parse(content, f"{what}: {path}")
    pairs = (_curve_pair(secret, b"ps data plane, servers"), _curve_pair(secret, b"ps data plane, dialers"))
    return Key(os.path.abspath(path), private_pem, certificate_pem, *pairs)


def key_in(path: str | None, what: str = "--key") -> Key | None:
    """Load a cluster key with `read_key`, or return None if `path` is None."""
    return None if path is None else read_key(path, what)


def key_of_environment(path: str | None = None) -> Key | None:
    """Load the cluster key from `path`, or else from the file named by PS_KEY. Return None if neither is set.

    Raises:
        ConfigError: The file is unreadable, accessible to other users, or not a valid key.
    """
    if path is not None:
        return read_key(path, "key")
    return key_in(os.environ.get(KEY_ENV) or None, f"environment variable {KEY_ENV}")


def _read(path: str, source: str) -> bytes:
    try:
        # O_NONBLOCK keeps `open` from hanging on a FIFO without a writer, which is rejected below.
        with open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb") as file:
            file_stat = os.fstat(file.fileno())
            if not stat.S_ISREG(file_stat.st_mode):
                raise ConfigError(f"{source}: {path} is not a regular file. {CREATE_KEY_HINT}")
            # A non-root service may read a root-owned key through its group, as with a Kubernetes Secret.
            is_provisioned = file_stat.st_uid == 0 != os.geteuid()
            if (mode := stat.S_IMODE(file_stat.st_mode)) & (0o037 if is_provisioned else 0o077):
                raise ConfigError(
                    f"{source}: {path} is accessible to other users (mode {mode:04o}). "
                    f"Run `chmod {KEY_FILE_MODE:o} {path}`, and replace the key if it may have been exposed."
                )
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(
            f"{source}: Cannot read key file {path}: {error.strerror or error}. {CREATE_KEY_HINT}"
        ) from None


def _parse(content: bytes, source: str) -> tuple[bytes, bytes, bytes]:
    """Return a key file's private key PEM, certificate PEM and private scalar, or raise ConfigError."""
    from cryptography import x509  # imported lazily, so that runs without a key start faster
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    blocks = {block[1]: block[0] for block in _BLOCK.finditer(content)}
    private_pem, certificate_pem = blocks.get(b"PRIVATE KEY", b""), blocks.get(b"CERTIFICATE", b"")
    invalid = f"{source} is not a valid key file"
    if not private_pem or not certificate_pem:
        block_names = b", ".join(blocks).decode() or "no PEM"
        raise ConfigError(
            f"{invalid}: expected a private key and its certificate, "
            f"got {len(content)} bytes with {block_names}. {CREATE_KEY_HINT}"
        )
    try:
        private = load_pem_private_key(private_pem, None)
        certified = x509.load_pem_x509_certificate(certificate_pem).public_key()
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:  # omit its text, which could quote the secret
        raise ConfigError(
            f"{invalid}: the PEM data cannot be parsed ({type(error).__name__}). {CREATE_KEY_HINT}"
        ) from None
    if not isinstance(private, ec.EllipticCurvePrivateKey) or not isinstance(private.curve, ec.SECP256R1):
        raise ConfigError(f"{invalid}: the private key is not an EC P-256 key. {CREATE_KEY_HINT}")
    if private.public_key() != certified:
        raise ConfigError(f"{invalid}: the certificate belongs to another key. {CREATE_KEY_HINT}")
    return private_pem, certificate_pem, private.private_numbers().private_value.to_bytes(32, "big")


def _new_pem() -> bytes:
    from datetime import UTC, datetime

    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    private = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, CERTIFICATE_NAME)])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(private.public_key())
        .serial_number(x509.random_serial_number())
        # The certificate never expires: keys are retired by replacing them, and host clocks may be wrong.
        .not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(CERTIFICATE_NAME)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(private, hashes.SHA256())
    )
    private_pem = private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return private_pem + certificate.public_bytes(Encoding.PEM)


def _curve_pair(secret: bytes, purpose: bytes) -> CurvePair:
    from zmq import curve_public
    from zmq.utils import z85

    encoded = z85.encode(hkdf_sha256(secret, purpose))
    return CurvePair(curve_public(encoded), encoded)


def hkdf_sha256(secret: bytes, purpose: bytes) -> bytes:
    """Derive a 32-byte key for `purpose` from `secret` with HKDF-SHA256 (RFC 5869, no salt, one output block)."""
    extracted = hmac.digest(bytes(hashlib.sha256().digest_size), secret, "sha256")
    return hmac.digest(extracted, purpose + b"\x01", "sha256")
