"""The header rule: an API that takes its recipients from the header reaches exactly those of the envelope."""

import email
import email.policy
import email.utils
import random

import pytest

from smtp_edge.features.provider_apis.header_rule import FIELD_BYTES_MAX, Message, is_plain_address

PEOPLE = ("ann@example.net", "bob@example.net", "c.d+e@mail.example.org", "o'hara@example.org", "eve@example.com")
FORMS = (
    *("{0}", "<{0}>", "Some One <{0}>", '"One, Some" <{0}>', '"{1}" <{0}>', "{0} (One)", "J. Doe\r\n <{0}>"),
    *("=?utf-8?q?J=C3=B6rg=2C_M?= <{0}>", "Team: {0}, {1};", "nobody:;", "Jörg <{0}>", '"a \\" {1}" <{0}>'),
)
ODD_FORMS = (
    *("{0} ({1})", "{0}; {1}", "{0} {1}", "{1} <{0}>", "root", "<@a.example:{0}>", '"{0}', "<{0}", "Team: {0}"),
    *("=?utf-8?q?eve=40example.com=2C?= <{0}>", "{0}\n{1}", "{0}\nBcc: {1}", "{0}\rCc: {1}", "{0}\r\n \r\n ,{1}"),
    *("nobody(:;", "One (<{0}>", "{0},", "Team: {0},, {1};", "{0}.", "Team: {0},;", "nobody.:;"),
)
NAMES = ("To", "To", "Cc", "Cc", "TO", "Bcc", "Bcc", "Subject", "Reply-To")
ODD_NAMES = ("To ", "Bcc ", "Resent-To", "Resent-Bcc", " To", "no colon\r\nTo")
BODY = b"\r\nTo: body@example.com\r\n\r\nBcc: body@example.com\r\n"


def list_reached(content: bytes) -> list[set[str]]:
    """Return whom a message reaches according to each of the two parsers of Python's `email` package."""
    names = ("to", "cc", "bcc", "resent-to", "resent-cc", "resent-bcc")
    text = content.decode("latin-1")
    old, new = (email.message_from_string(text, policy=it) for it in (email.policy.compat32, email.policy.default))
    by_old = [found for name in names for field in old.get_all(name, []) for found in email.utils.getaddresses([field])]
    by_new = [found for name in names for field in new.get_all(name, []) for found in field.addresses]
    return [{address.lower() for _, address in by_old if address}, {found.addr_spec.lower() for found in by_new}]


def generate(rng: random.Random) -> bytes:
    """Return a message whose address fields are mostly ordinary, and sometimes odd or damaged."""
    lines = []
    for _ in range(rng.randrange(4)):
        forms = [rng.choice(ODD_FORMS if rng.random() < 0.08 else FORMS) for _ in range(rng.randrange(3))]
        value = rng.choice((", ", ",\r\n\t")).join(form.format(*rng.sample(PEOPLE, 2)) for form in forms)
        if rng.random() < 0.15:
            at = rng.randrange(len(value) + 1)
            value = value[:at] + rng.choice('"(),:;<>@\\ .[') + value[at + rng.randrange(2) :]
        lines.append(f"{rng.choice(ODD_NAMES if rng.random() < 0.05 else NAMES)}: {value}\r\n")
    return "".join([*lines, "From: app@example.org\r\n"]).encode() + BODY


def check(seed: int) -> str:
    """Check one generated message with both parsers, and return what the rule has made of it."""
    rng = random.Random(seed)
    content = generate(rng)
    recipients = [rng.choice((str.lower, str.upper))(address) for address in rng.sample(PEOPLE, rng.randint(1, 5))]
    wanted, message = set(map(str.lower, recipients)), Message.split(content)
    if not message.is_well_formed():
        return "malformed"
    visible = message.find_visible()
    fits = visible is not None and visible <= wanted
    sent = message.address_to(recipients, visible if fits else None)
    assert list_reached(sent) == [wanted, wanted], (seed, content)
    assert sent.endswith(b"\r\n" + BODY), seed
    return "fits" if fits else "hidden"


@pytest.mark.slow
def test_the_people_whom_the_api_would_reach_are_exactly_the_recipients() -> None:
    outcomes = [check(seed) for seed in range(700)]
    assert all(outcomes.count(outcome) > 25 for outcome in ("fits", "hidden", "malformed"))


@pytest.mark.parametrize("form", FORMS)
def test_ordinary_forms_are_read(form: str) -> None:
    header = f"To: {form.format(*PEOPLE)}\r\n".encode()
    assert Message.split(header + BODY).find_visible() == list_reached(header + BODY)[1]


@pytest.mark.parametrize("form", ODD_FORMS)
def test_ambiguous_forms_are_not_read(form: str) -> None:
    message = Message.split(f"To: {form.format(*PEOPLE)}\r\n".encode() + BODY)
    assert not message.is_well_formed() or message.find_visible() is None


def test_a_message_that_names_its_recipients_is_not_changed() -> None:
    content = b"To: Ann <ANN@example.net>\r\nCc: bob@example.net\r\n" + BODY
    message = Message.split(content)
    assert message.address_to(PEOPLE[:2], message.find_visible()) == content


def test_the_senders_bcc_is_replaced_by_the_recipients_that_are_not_visible() -> None:
    message = Message.split(b"To: ann@example.net\r\nbcc: eve@example.com,\r\n x@example.com\r\n" + BODY)
    sent = message.address_to(PEOPLE[:2], message.find_visible())
    assert sent == b"Bcc: bob@example.net\r\nTo: ann@example.net\r\n" + BODY


@pytest.mark.parametrize("content", [b"", b"\r\n", b"\r\nBcc: a@b\r\n\r\nx\r\n", b"A: b\r\n", b"no header\r\n"])
def test_a_message_without_a_header_or_a_body_is_kept_whole(content: bytes) -> None:
    assert Message.split(content).join() == content


@pytest.mark.parametrize("filler", [b"a", b"a ", b'"', b"(", b"=?", b"a:", b"=?a?q?a?= "])
@pytest.mark.parametrize("size", [FIELD_BYTES_MAX - 100, 4 * FIELD_BYTES_MAX])
def test_a_huge_field_of_nonsense_is_refused(filler: bytes, size: int) -> None:
    assert Message.split(b"To: " + filler * (size // len(filler)) + b"\r\n" + BODY).find_visible() is None


@pytest.mark.parametrize("address", ['"a,b"@example.org', "a@[192.0.2.1]", "postmaster", "=?a?q?b?=@c.org", "ö@b.org"])
def test_an_address_that_a_provider_could_misread_is_not_plain(address: str) -> None:
    assert not is_plain_address(address)
