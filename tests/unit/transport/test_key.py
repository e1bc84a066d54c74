"""Creation, loading and validation of cluster key files."""

from __future__ import annotations

import os
import ssl
import stat
from contextlib import nullcontext
from pathlib import Path

import pytest

from ps.errors import ConfigError
from ps.transport.key import hkdf_sha256, key_of_environment, make_key, read_key


@pytest.fixture
def file(tmp_path: Path) -> str:
    make_key(path := str(tmp_path / "key"))
    return path


def test_key_file_has_mode_600_regardless_of_umask(tmp_path: Path) -> None:
    before = os.umask(0o277)
    try:
        make_key(path := str(tmp_path / "key"))
    finally:
        os.umask(before)
    assert stat.S_IMODE(os.stat(path).st_mode) == 0o600
    read_key(path)


def test_make_key_rejects_existing_file_and_missing_directory(file: str) -> None:
    content = Path(file).read_bytes()
    with pytest.raises(ConfigError, match=f"{file} already exists"):
        make_key(file)
    assert Path(file).read_bytes() == content
    with pytest.raises(ConfigError, match=r"Cannot create key file .*: No such file or directory"):
        make_key(f"{file}-folder/key")


def test_derived_keys_are_deterministic_and_distinct(file: str, tmp_path: Path) -> None:
    make_key(other := str(tmp_path / "other"))
    first, reloaded, second = read_key(file), read_key(file), read_key(other)
    assert first == reloaded
    secrets = [pair.secret for key in (first, second) for pair in (key.servers, key.dialers)]
    assert len(set(secrets)) == 4
    assert first.certificate == ssl.PEM_cert_to_DER_cert(first.certificate_pem.decode()) != second.certificate


def test_repr_omits_secrets(file: str) -> None:
    key = read_key(file)
    text = repr(key)
    for secret in (key.servers.secret, key.dialers.secret, key.private_pem, key.private_pem.splitlines()[1]):
        assert secret.decode() not in text


def test_hkdf_matches_rfc_5869_vector() -> None:
    """Test case 3 of the RFC, with empty salt and info."""
    expected = "8da4e775a563c18f715f802a063c5a31b8a11f5c5ee1879ec3454e5f3c738d2d"
    assert hkdf_sha256(b"\x0b" * 22, b"").hex() == expected


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o660, 0o601])
def test_key_accessible_to_other_users_is_rejected(file: str, mode: int) -> None:
    os.chmod(file, mode)
    with pytest.raises(
        ConfigError, match=rf"--key: {file} is accessible to other users \(mode {mode:04o}\). Run `chmod 600 "
    ):
        read_key(file)


@pytest.mark.parametrize(("owner", "reader", "mode", "accepted"), [
    (0, 1000, 0o440, True),  # a Kubernetes Secret in a non-root pod
    (0, 1000, 0o640, True),
    (0, 1000, 0o444, False),
    (0, 1000, 0o460, False),
    (0, 0, 0o440, False),
    (1000, 1000, 0o440, False),
    (1000, 0, 0o440, False),
])  # fmt: skip
def test_group_read_is_allowed_only_for_root_owned_key_and_non_root_reader(
    file: str, monkeypatch: pytest.MonkeyPatch, owner: int, reader: int, mode: int, accepted: bool
) -> None:
    state = list(os.stat(file))
    state[stat.ST_MODE], state[stat.ST_UID] = stat.S_IFREG | mode, owner
    monkeypatch.setattr(os, "geteuid", lambda: reader)
    monkeypatch.setattr(os, "fstat", lambda _: os.stat_result(state))
    with (
        nullcontext() if accepted else pytest.raises(ConfigError, match=rf"users \(mode {mode:04o}\). Run `chmod 600 ")
    ):
        read_key(file)


def test_invalid_key_content_is_rejected(file: str, tmp_path: Path) -> None:
    make_key(other := str(tmp_path / "other"))
    content, foreign = Path(file).read_bytes(), Path(other).read_bytes()
    private, certificate = content.split(b"-----BEGIN CERTIFICATE-----")
    for bad, detail in (
        (b"", "got 0 bytes with no PEM"),
        (bytes(1 << 20), "got 65536 bytes with no PEM"),
        (private, "with PRIVATE KEY"),
        (b"-----BEGIN CERTIFICATE-----" + certificate, "with CERTIFICATE"),
        (content.replace(private.splitlines()[1], b"AAAA"), "PEM data cannot be parsed"),
        (content.replace(certificate.splitlines()[2], b"!!"), "PEM data cannot be parsed"),
        (
            private + b"-----BEGIN CERTIFICATE-----" + foreign.partition(b"CERTIFICATE-----")[2],
            "belongs to another key",
        ),
    ):
        Path(file).write_bytes(bad)
        with pytest.raises(ConfigError, match=f"--key: {file} is not a valid key file.*{detail}"):
            read_key(file)


def test_missing_or_non_regular_file_is_rejected(tmp_path: Path) -> None:
    os.mkfifo(pipe := str(tmp_path / "pipe"), 0o600)
    with pytest.raises(ConfigError, match=r"is not a regular file\. Create a key with `psctl key FILE`"):
        read_key(pipe)
    with pytest.raises(ConfigError, match="Cannot read key file"):
        read_key(str(tmp_path))
    with pytest.raises(ConfigError, match=r"No such file or directory\. Create a key with `psctl key FILE`"):
        read_key(str(tmp_path / "none"))


def test_key_path_is_read_from_environment(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PS_KEY", raising=False)
    assert key_of_environment() is None
    assert key_of_environment(file) == read_key(file)
    monkeypatch.setenv("PS_KEY", "")
    assert key_of_environment() is None
    monkeypatch.setenv("PS_KEY", file)
    assert key_of_environment() == read_key(file)
    monkeypatch.setenv("PS_KEY", f"{file}-not")
    with pytest.raises(ConfigError, match=f"environment variable PS_KEY: Cannot read key file {file}-not"):
        key_of_environment()


def test_unsupported_key_algorithm_is_rejected(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives import serialization

    def unknown(*_: object) -> None:
        raise UnsupportedAlgorithm("unknown elliptic curve")

    monkeypatch.setattr(serialization, "load_pem_private_key", unknown)
    with pytest.raises(ConfigError, match=r"not a valid key file.*UnsupportedAlgorithm"):
        read_key(file)


def test_interrupted_make_key_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(os, "fchmod", interrupted)
    with pytest.raises(KeyboardInterrupt):
        make_key(str(tmp_path / "key"))
    assert not list(tmp_path.iterdir())
