"""The advice about a missing optional library fits the way in which smtpmesh was installed."""

import pytest

from smtp_edge.config.values import extras


def test_pip_is_advised_where_there_is_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extras, "find_spec", lambda _name: object())
    assert extras.advise_extra("ldap") == "pip install 'smtpmesh[ldap]'"


def test_the_debian_package_has_no_pip_and_refers_to_the_manual(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extras, "find_spec", lambda _name: None)
    advice = "install smtpmesh again with the extra ldap, as `smtpmesh docs install` describes"
    assert extras.advise_extra("ldap") == advice
