"""Supplies a gRPC server with its certificate and trusted authorities, and replaces them after a renewal."""

import grpc

from gossip.pki.identity import Identity


class ServerCertificates:
    """Gives gRPC's server new certificates after a renewal. gRPC asks for them at each handshake, on its own threads.

    Each answer other than None replaces what all handshakes use, and a handshake that runs at that moment may crash the
    process (with grpcio 1.85 and sixteen clients at once, within a thousand handshakes). Such an answer is therefore
    given only once for each renewal.
    """

    def __init__(self, identity: Identity) -> None:
        self._identity = identity
        self._in_use = self._current()

    def credentials(self) -> grpc.ServerCredentials:
        """Return server credentials for mutual TLS, which refuse clients without a certificate of the cluster."""
        return grpc.dynamic_ssl_server_credentials(
            self.configuration(),
            self.renewed,  # type: ignore[arg-type]  # None is in the documentation, and not in the stubs
            require_client_authentication=True,
        )

    def configuration(self) -> grpc.ServerCertificateConfiguration:
        """Return the certificates in use."""
        certificate_pem, ca_pem = self._in_use
        return grpc.ssl_server_certificate_configuration(
            [(self._identity.key_pem, certificate_pem)], root_certificates=ca_pem
        )

    def renewed(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the new certificates if the identity was renewed since the last call, otherwise None."""
        current = self._current()
        if current == self._in_use:
            return None
        self._in_use = current
        return self.configuration()

    def _current(self) -> tuple[bytes, bytes]:
        return self._identity.certificate_pem, self._identity.ca_pem
