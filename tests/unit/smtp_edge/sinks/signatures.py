"""S/MIME certificates and DKIM keys, for tests of what a changed body does to signatures."""

import base64
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from smtp_edge.features.builtin_sinks.dkim.sink import DKIM
from smtp_edge.sinks.message.smime import SmimeIdentity
from tests.support.parts.dkimpy import is_signed

OPENSSL_REFUSAL = re.compile(rb"Verification failure|Error reading S/?MIME")
"""What openssl says of a wrong or missing signature. Its exit codes also stand for other errors."""


@dataclass(frozen=True)
class Authority:
    """Two people with certificates of one root, made by openssl."""

    folder: Path

    def openssl(self, *words: str, text: bytes = b"") -> bytes:
        done = subprocess.run(
            ["openssl", *words], cwd=self.folder, input=text, capture_output=True, check=True, timeout=60
        )
        return done.stdout

    def make(self) -> None:
        subject = ("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "30")
        self.openssl(*subject, "-keyout", "root.key", "-out", "root.pem", "-subj", "/CN=root")
        for name in ("sue", "relay"):
            request = ("req", "-newkey", "rsa:2048", "-nodes", "-keyout", f"{name}.key", "-subj", f"/CN={name}")
            self.openssl(*request, "-out", f"{name}.csr")
            (self.folder / "ext").write_text(
                "keyUsage=digitalSignature,keyEncipherment\nextendedKeyUsage=emailProtection\n"
            )
            issue = ("x509", "-req", "-in", f"{name}.csr", "-CA", "root.pem", "-CAkey", "root.key", "-days", "30")
            self.openssl(*issue, "-CAcreateserial", "-extfile", "ext", "-out", f"{name}.pem")

    def sign(self, mail: bytes, *more: str) -> bytes:
        """Sign the entity and put the other header fields around it, as a mail program would."""
        header, _, body = mail.partition(b"\r\n\r\n")
        others = [line for line in header.split(b"\r\n") if not line.lower().startswith(b"content-")]
        content = [line for line in header.split(b"\r\n") if line.lower().startswith(b"content-")]
        entity = b"\r\n".join([*content, b"", body])
        signed = self.openssl("cms", "-sign", "-signer", "sue.pem", "-inkey", "sue.key", *more, text=entity)
        return b"\r\n".join([*others, signed.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")])

    def encrypt(self, entity: bytes, to: str) -> bytes:
        made = self.openssl("smime", "-encrypt", "-aes128", f"{to}.pem", text=entity)
        return b"From: sue@example.org\r\n" + made.replace(b"\r\n", b"\n").replace(b"\n", b"\r\n")

    def verify(self, mail: bytes) -> bytes | None:
        """Return the signed entity, if both commands of openssl accept the signature."""
        for command in ("smime", "cms"):
            try:
                found = self.openssl(command, "-verify", "-CAfile", "root.pem", text=mail)
            except subprocess.CalledProcessError as error:
                if not OPENSSL_REFUSAL.search(error.stderr):
                    raise
                return None
        return found

    def identity(self, name: str) -> SmimeIdentity:
        return SmimeIdentity.load(self.folder / f"{name}.pem", self.folder / f"{name}.key")


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    made = Authority(tmp_path_factory.mktemp("authority"))
    made.make()
    return made


@pytest.fixture(scope="module")
def dkim_key(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """Provide the file of a key, and its DNS record."""
    key = rsa.generate_private_key(65537, 2048)
    path = tmp_path_factory.mktemp("dkim") / "key.pem"
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    der = key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return path, "v=DKIM1; k=rsa; p=" + base64.b64encode(der).decode()


def signer(key: tuple[Path, str]) -> DKIM:
    return DKIM("example.org", "mesh", str(key[0]), now=lambda: 1_780_000_000)


def verifies(mail: bytes, key: tuple[Path, str]) -> bool:
    return is_signed(mail, {"mesh._domainkey.example.org": key[1]})
