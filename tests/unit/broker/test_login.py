"""The user of a connection that has a TLS certificate, on which ACLs and quotas depend."""

from types import SimpleNamespace

import pytest

from bookkeeper.broker.network import login
from bookkeeper.broker.principals import ANONYMOUS, MappingRules


def user_of(subject, monkeypatch, *, acls):
    monkeypatch.setattr(login, "subject_name", bytes.decode)
    authorizer = SimpleNamespace(enabled=acls, super_users=())
    service = SimpleNamespace(authorizer=authorizer, mapping_rules=MappingRules("RULE:^CN=(.*)$/$1/"))
    tls = SimpleNamespace(getpeercert=lambda binary_form: subject)
    connection = login.Login(service, SimpleNamespace(tls=True))
    connection.without_sasl(SimpleNamespace(get_extra_info=lambda _: tls))
    return connection.user


@pytest.mark.parametrize("acls", [False, True])
def test_a_certificate_names_the_user_with_and_without_acls(acls, monkeypatch):
    assert user_of(b"CN=shop", monkeypatch, acls=acls) == "shop"
    assert user_of(None, monkeypatch, acls=acls) == ANONYMOUS


def test_a_certificate_that_no_rule_maps_is_refused_only_if_permissions_depend_on_it(monkeypatch):
    assert user_of(b"O=Example", monkeypatch, acls=False) == ANONYMOUS
    with pytest.raises(ValueError, match="no rule"):
        user_of(b"O=Example", monkeypatch, acls=True)
