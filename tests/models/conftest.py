"""Fixtures for the tests that compare with models."""

import os

import pytest


@pytest.fixture(autouse=True)
def _no_public_authorities(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide the system's file of certificate authorities, which each reload would parse anew."""
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)


@pytest.fixture
def check_every_password(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node would refuse a password for some seconds that has often been wrong, and has just become right."""
    monkeypatch.setattr("smtp_edge.auth.guard.REPEATS_PER_MINUTE", 0)


@pytest.fixture(autouse=True)
def refuse_programs_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save the time for which a node waits to see whether an unknown caller joins the cluster."""
    monkeypatch.setattr("gossip.transport.local_member.JOIN_WAIT_S", 0)
