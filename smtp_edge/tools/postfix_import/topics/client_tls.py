"""Translates the TLS levels of Postfix's SMTP client. No next hop gets a lower level than it had."""

import re
from typing import Any, NamedTuple

from smtp_edge.base.tables.match_list import list_parents
from smtp_edge.tools.postfix_import.draft import Draft
from smtp_edge.tools.postfix_import.reading.lists import is_domain, parse_network
from smtp_edge.tools.postfix_import.reading.parameters import Parameters
from smtp_edge.tools.postfix_import.reading.syntax import PostfixError, split_list
from smtp_edge.tools.postfix_import.reading.tables import Table, TableFinder, Unusable, find_value

HOST_LEVELS = {
    "none": "none",
    "may": "opportunistic",
    "encrypt": "encrypted",
    "verify": "starttls",
    "secure": "starttls",
}
"""The `tls` of a smart host for each of Postfix's levels."""
MX_LEVELS = {
    "none": "none", "may": "opportunistic", "dane": "opportunistic", "encrypt": "encrypted", "verify": "verified",
    "secure": "verified",
}  # fmt: skip
"""The `level` of a [[tls]] section for each of Postfix's levels."""
DANE_LEVELS = ("dane", "dane-only")
"""The levels at which Postfix checks certificates against TLSA records."""
VERIFYING_LEVELS = ("verify", "secure")
"""The levels at which Postfix checks certificates against authorities."""
NO_NAME = "not-imported.invalid"
"""A name that no authority certifies (RFC 6761 section 6.4). Mail waits while [[tls]] demands it."""
SYSTEM_AUTHORITIES = (
    "/etc/ssl/certs", "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs", "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem", "/etc/ssl/ca-bundle.pem", "/etc/ssl/certs/ca-bundle.crt",
)  # fmt: skip
"""Where systems keep their own authorities, which the node trusts without being configured."""


class _Policy(NamedTuple):
    """What Postfix demands of the TLS of some next hops."""

    level: str
    attributes: list[str]
    """The words after the level in a table of policies, such as `match=example.org`."""
    parameter: str
    """The parameter that this policy comes from."""

    @classmethod
    def parse(cls, text: str, parameter: str) -> _Policy:
        """Parse a level with its attributes. An empty text means `none`."""
        level, *attributes = split_list(text) or ["none"]
        return cls(level.lower(), attributes, parameter)


class ClientTls:
    """The TLS settings of one transport. `prefix` is `smtp` or `lmtp`."""

    def __init__(self, client: Parameters, prefix: str, draft: Draft) -> None:
        self._client = client
        self._prefix = prefix
        self._draft = draft
        self._level_name = f"{prefix}_tls_security_level"
        self._maps_name = f"{prefix}_tls_policy_maps"
        self._has_mta_sts = False
        self._has_dnssec = client["smtp_dns_support_level"] == "dnssec"
        self._policies = self._open_policies()
        per_site = f"{prefix}_tls_per_site"
        if client[per_site]:
            self._close(per_site, f"only {self._maps_name} are read")

    def describe_host(self, hop: str, host: str) -> dict[str, Any]:
        """Return the TLS keys of the smart host for a next hop.

        Raises Unusable if the node would accept a certificate that Postfix refused.
        """
        policy = self._select_policy(hop, host)
        tls = self._choose_host_tls(host, policy)
        if tls != "dane":
            self._require_same_verification(host, policy)
        if self._client.flag(f"{self._prefix}_tls_wrappermode"):
            self._check_implicit_tls(host, tls)
            tls = "implicit"
        certificate, key = self._find_client_certificate() if tls != "none" else (None, None)
        authority = self._find_authority(policy.attributes) if tls in ("starttls", "implicit") else None
        version = self._find_version_min(policy)
        return {"tls": tls, "tls_ca": authority, "tls_version_min": version, "certificate": certificate, "key": key}

    def add_direct_policies(self) -> None:
        """Add the [[tls]] sections and other settings for sessions with MX hosts."""
        client = self._client
        entries: dict[str, str] = {}
        for table in self._policies:
            if table.is_plain:
                entries = dict(table.entries or {}) | entries
            else:
                self._close(self._maps_name, "the domains of a table with patterns cannot be listed in [[tls]]")
        domains = sorted(filter(is_domain, entries), key=lambda key: (key.startswith("."), -len(key)))
        for key in domains:  # the first [[tls]] that matches is used
            self._add_policy(f"*{key}" if key.startswith(".") else key, _Policy.parse(entries[key], self._maps_name))
        self._add_policy("*", _Policy.parse(self._read_level(), self._level_name))
        if self._has_dnssec:
            self._trust_dnssec()
        if not self._has_mta_sts:
            self._draft.add(
                "mta_sts", "Postfix does not follow MTA-STS policies. Remove this to do so.", {"enabled": False}
            )
        certificate, _ = find_certificate(client, self._prefix)
        if certificate:
            client.miss(
                self._get_certificate_parameter(), "only smart hosts get a client certificate, and MX hosts do not"
            )

    def _select_policy(self, hop: str, host: str) -> _Policy:
        """Return the policy that the tables have for a next hop, or else the transport's own level."""
        parents = list_parents(host, dotted=True) if hop.lower() == host else ()
        entry = find_value(self._policies, hop, *parents)
        if entry:
            return _Policy.parse(entry, self._maps_name)
        return _Policy.parse(self._read_level(), self._level_name)

    def _choose_host_tls(self, host: str, policy: _Policy) -> str:
        """Return the `tls` of a smart host for a policy. It is empty for a level that has no equivalent."""
        if policy.level in DANE_LEVELS and self._has_dnssec and not parse_network(host):
            self._trust_dnssec()
            if policy.level == "dane":
                why = f'mail waits unless {host} has TLSA records; if it has none, set tls = "encrypted"'
                self._client.miss(policy.parameter, why)
            return "dane"
        return "opportunistic" if policy.level == "dane" else HOST_LEVELS.get(policy.level, "")

    def _require_same_verification(self, host: str, policy: _Policy) -> None:
        """Raise Unusable if the node cannot check the certificate of a smart host as strictly as the policy says."""
        obstacle = self._find_obstacle(policy)
        matches = self._list_matches(policy)
        if matches and not {"hostname", "nexthop", host, *list_parents(host, dotted=True)}.intersection(matches):
            obstacle = "the node can demand only the host's own name in its certificate"
        if obstacle:
            advice = f"add a smart host for {host}, with its authority in tls_ca"
            self._client.miss(policy.parameter, f"{obstacle}; {advice}")
            raise Unusable(f"the certificate of {host} cannot be checked as Postfix did")

    def _check_implicit_tls(self, host: str, tls: str) -> None:
        """Record that implicit TLS replaces the `tls` that the policy gave a smart host. Raises Unusable for DANE."""
        name = f"{self._prefix}_tls_wrappermode"
        self._client.take(name, 'tls = "implicit"')
        if tls == "dane":
            raise Unusable(f"the node cannot use DANE with implicit TLS for {host}")
        if tls != "starttls":
            why = f"the node also verifies the certificate of {host}; name a private authority in tls_ca"
            self._client.differ(name, why)

    def _find_client_certificate(self) -> tuple[str | None, str | None]:
        """Return the files of the client certificate and its key, or None for both if one is missing."""
        client = self._client
        certificate, key = find_certificate(client, self._prefix)
        if certificate and not has_files(client, certificate, key):
            why = "the client certificate is missing; set `certificate` and `key`"
            client.miss(self._get_certificate_parameter(), why)
            return None, None
        return certificate, key

    def _add_policy(self, domain: str, policy: _Policy) -> None:
        """Add the [[tls]] section for the MX hosts of a domain or pattern, unless it would only repeat the default."""
        is_dane = policy.level == "dane-only" and self._has_dnssec
        level = "dane" if is_dane else MX_LEVELS.get(policy.level, "verified")
        names = [] if is_dane else self._list_demanded_names(domain, policy)
        values = {
            "domains": [domain],
            "level": level,
            "names": names or None,
            "ca": self._find_authority(policy.attributes) if level == "verified" else None,
            "version_min": self._find_version_min(policy),
        }
        if domain != "*" or level != "opportunistic" or values["version_min"]:
            self._draft.add("tls", f"From {policy.parameter}.", values)

    def _list_demanded_names(self, domain: str, policy: _Policy) -> list[str]:
        """Return the `names` of a [[tls]] section. If the policy has no equivalent, no certificate matches them."""
        matches = self._list_matches(policy)
        obstacle = self._find_obstacle(policy)
        if domain == "*" and {"nexthop", "dot-nexthop"}.intersection(matches):
            obstacle = "the node cannot demand the name of each recipient's domain in certificates"
        if not obstacle:
            own_domain = domain.removeprefix("*.")
            return [name for match in matches for name in _convert_match(match, own_domain)]
        why = f"{obstacle}, so mail for {domain} waits until you set `names` and `ca` in [[tls]]"
        self._client.miss(policy.parameter, why)
        if self._has_dnssec:
            self._close(policy.parameter, "TLSA records would take the place of these names")
        return [NO_NAME]

    def _trust_dnssec(self) -> None:
        self._draft.update("dns", trust_ad=True)
        self._client.take("smtp_dns_support_level", "dns.trust_ad")

    def _find_obstacle(self, policy: _Policy) -> str:
        """Return why the node cannot check certificates as Postfix does under a policy, or an empty string."""
        if policy.level == "fingerprint":
            return "the node cannot pin a certificate by its fingerprint"
        if policy.level not in MX_LEVELS:
            return f"the level {policy.level} is unknown, or needs DNSSEC"
        folder = self._client[f"{self._prefix}_tls_CApath"].rstrip("/")
        is_own_folder = folder and folder not in SYSTEM_AUTHORITIES and not self._find_authority_file(policy.attributes)
        if policy.level in VERIFYING_LEVELS and is_own_folder:
            return "the node cannot use a folder of authorities"
        return ""

    def _list_matches(self, policy: _Policy) -> list[str]:
        """Return the names and strategies, such as `nexthop`, of which a verified certificate must match one."""
        if policy.level not in VERIFYING_LEVELS:
            return []
        name = f"{self._prefix}_tls_{policy.level}_cert_match"
        self._client.take(name, "the names that certificates must have")
        matches = ":".join(_list_values(policy.attributes, "match")) or self._client[name]
        return split_list(matches.lower(), ",:")

    def _find_version_min(self, policy: _Policy) -> str | None:
        """Return "1.3" if Postfix accepts no older TLS version under a policy."""
        client = self._client
        if policy.level == "none":
            return None
        mandatory = f"{self._prefix}_tls_mandatory_protocols"
        name = f"{self._prefix}_tls_protocols" if policy.level in ("may", "dane") else mandatory
        protocols = ":".join(_list_values(policy.attributes, "protocols")) or client[name]
        if excludes_tls_1_2(protocols):
            client.take(name, "the oldest TLS version of the smart hosts, and of [[tls]]")
            return "1.3"
        if policy.level == "dane" and self._has_dnssec and excludes_tls_1_2(client[mandatory]):
            client.miss(mandatory, "hosts with TLSA records may also use TLS 1.2")
        return None

    def _read_level(self) -> str:
        """Return the transport's TLS level. Without `*_tls_security_level`, the older switches give it."""
        client = self._client
        prefix = self._prefix
        if client[self._level_name]:
            client.take(self._level_name, "`tls` of the smart hosts, and [[tls]]")
            client.skip(f"{prefix}_use_tls {prefix}_enforce_tls", f"{self._level_name} overrides it")
            return client[self._level_name].lower()
        client.take(f"{prefix}_use_tls {prefix}_enforce_tls {prefix}_tls_enforce_peername", "`tls` of the smart hosts")
        if client.flag(f"{prefix}_enforce_tls"):
            return "verify" if client.flag(f"{prefix}_tls_enforce_peername") else "encrypt"
        return "may" if client.flag(f"{prefix}_use_tls") else "none"

    def _open_policies(self) -> list[Table]:
        """Return the policy tables whose entries are known. Any other table, except for MTA-STS, stops all mail."""
        try:
            tables = TableFinder(self._client, self._maps_name, None).open_all()
        except Unusable as error:
            self._close(self._maps_name, str(error))
            return []
        for table in tables:
            if table.kind == "socketmap" and table.name.endswith((":postfix", ":QUERY")):
                self._has_mta_sts = True
                self._client.take(self._maps_name, "the node follows MTA-STS policies itself")
            elif table.entries is None:
                self._close(self._maps_name, f"TLS policies are not read from {table.kind}: tables")
        self._client.take(self._maps_name, "today's entries are `tls` of the smart hosts, and [[tls]]")
        return [table for table in tables if table.entries is not None]

    def _close(self, name: str, why: str) -> None:
        self._client.miss(name, f"{why}, so all mail is deferred")
        self._draft.close(name)

    def _find_authority_file(self, attributes: list[str]) -> str:
        """Return the file of authorities that a policy or the transport names, or an empty string."""
        client = self._client
        prefix = self._prefix
        usual = client[f"{prefix}_tls_trust_anchor_file"] or client[f"{prefix}_tls_CAfile"]
        return next(iter(_list_values(attributes, "tafile")), usual)

    def _find_authority(self, attributes: list[str]) -> str | None:
        """Return the file with the authorities that verify servers, or None for those of the system."""
        client = self._client
        prefix = self._prefix
        file, folder, anchor = (f"{prefix}_tls_{name}" for name in ("CAfile", "CApath", "trust_anchor_file"))
        own = self._find_authority_file(attributes)
        client.take(f"{file} {folder} {anchor}", "the authorities that verify servers")
        if client[folder] and client[folder].rstrip("/") not in SYSTEM_AUTHORITIES:
            client.miss(folder, "a folder of authorities cannot be used; join them in one file and name it in tls_ca")
        if not own or own in SYSTEM_AUTHORITIES:
            return None
        return client.machine.locate(own) or own

    def _get_certificate_parameter(self) -> str:
        """Return the parameter that names the client certificate. There must be one."""
        names = (f"{self._prefix}_tls_{name}" for name in ("chain_files", "cert_file", "eccert_file"))
        return next(name for name in names if self._client[name])


def excludes_tls_1_2(protocols: str) -> bool:
    """Return True if the value of a parameter such as `smtp_tls_protocols` allows only TLS 1.3."""
    words = split_list(protocols.lower(), ",:")
    listed = {word for word in words if word[0] not in "!<>"}
    return listed == {"tlsv1.3"} or any(re.fullmatch(r"!tlsv1\.2|>=(tlsv1\.3|(0x)?0*304)", word) for word in words)


def find_certificate(parameters: Parameters, prefix: str) -> tuple[str | None, str | None]:
    """Return the files with the first certificate and its key, of the server (`smtpd`) or of a client.

    The key is None if the certificate's file holds it. A file that is not on this machine keeps its original path.
    """
    chain = f"{prefix}_tls_chain_files"
    pairs = [(f"{prefix}_tls_{kind}cert_file", f"{prefix}_tls_{kind}key_file") for kind in ("", "ec")]
    given = [(parameters[file], parameters[key]) for file, key in pairs if parameters[file] not in ("", "none")]
    if files := parameters.words(chain):
        key_file = files[0]  # a chain begins with its key, and the certificate follows in the same file or the next
        is_one_file = len(files) == 1 or _has_certificate(parameters, key_file)
        given = [(key_file if is_one_file else files[1], key_file)]
    if not given:
        return None, None
    parameters.take(" ".join([chain, *pairs[0], *pairs[1]]), "`certificate` and `key`; only one certificate is used")
    certificate, key = (parameters.machine.locate(path) or path for path in given[0])
    return certificate, key if key != certificate else None


def has_files(parameters: Parameters, certificate: str, key: str | None) -> bool:
    """Return True if the files that `find_certificate` returned are on this machine."""
    return all(parameters.machine.locate(path) for path in (certificate, key or certificate))


def _convert_match(match: str, domain: str) -> list[str]:
    """Return the `names` of [[tls]] that stand for one of Postfix's names or strategies, for mail to `domain`."""
    by_strategy = {"nexthop": [domain], "dot-nexthop": [f"*.{domain}"], "hostname": []}
    if match in by_strategy:
        return by_strategy[match]
    return [f"*{match}" if match.startswith(".") else match]


def _has_certificate(parameters: Parameters, path: str) -> bool:
    try:
        return "BEGIN CERTIFICATE" in parameters.machine.read(path)
    except PostfixError:
        return False


def _list_values(attributes: list[str], key: str) -> list[str]:
    """Return the values of one attribute of a TLS policy, such as those of `match=`."""
    return [item.partition("=")[2] for item in attributes if item.lower().startswith(f"{key}=")]
