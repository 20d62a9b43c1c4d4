"""Compares our requests with those of the providers' own libraries, and sends mail to moto, an imitation of AWS.

`test_api_peers.py` runs this in a process of its own, with dummy keys and with those libraries at the end of the path.
Everything is sent to servers that this process has started on loopback.
"""

import asyncio
import email
import json
import os
import random
import sys
import urllib.request
from datetime import UTC, datetime
from pathlib import Path

from router.decision import OutcomeKind
from router.reading import About
from smtp_edge.config.settings import SmartHostSettings
from smtp_edge.features.provider_apis import gmail, mailgun, ses
from smtp_edge.features.provider_apis.provider import Credentials, Mail, Request
from tests.e2e.support.api_provider import Provider
from tests.unit.smtp_edge.features.provider_apis.exits import open_exit

CONTENT = b"From: app@example.org\r\nTo: ann@example.net\r\nSubject: x\r\n\r\ncaf\xe9\r\n.\r\n"
MAIL = Mail("app@example.org", ["ann@example.net", "bob@example.net"], CONTENT)
AT = datetime(2026, 1, 1, tzinfo=UTC)
POLICY = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]})


def compare_signatures() -> None:
    """Sign generated requests here and with botocore. Nothing is sent."""
    from botocore.auth import SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials as Keys

    rng = random.Random(1)
    bases = ("http://127.0.0.1:81", "https://a.test", "https://A.test:443", "https://a.test:8443/p~", "http://[::1]:80")
    for number in range(1000):
        url, token = rng.choice(bases) + "/v2/email/outbound-emails", rng.choice(["", "to/k+en=="])
        region, secret = rng.choice(["us-east-1", "eu-west-1"]), rng.randbytes(20).hex()
        posted = Request("POST", url, {"content-type": "application/json"}, rng.randbytes(rng.randrange(2000)))
        ours = rng.choice([posted, Request("GET", url)])
        theirs = AWSRequest(ours.method, url, dict(ours.headers), ours.body)
        SigV4Auth(Keys("AKID", secret, token or None), "ses", region).add_auth(theirs)
        at = datetime.strptime(theirs.headers["X-Amz-Date"], "%Y%m%dT%H%M%S%z")
        signed = ses.sign(ours, Credentials(secret, "AKID", token), region, at)
        assert signed.headers["authorization"] == theirs.headers["Authorization"], number


def compare_gmail(url: str) -> None:
    """Let Google's client build the request. Nothing is sent."""
    from google.auth.credentials import AnonymousCredentials
    from googleapiclient.discovery import build
    from googleapiclient.http import MediaInMemoryUpload

    options = {"api_endpoint": url}
    service = build("gmail", "v1", credentials=AnonymousCredentials(), static_discovery=True, client_options=options)
    upload = MediaInMemoryUpload(CONTENT, "message/rfc822")
    theirs = service.users().messages().send(userId="relay@example.org", media_body=upload)
    ours = gmail.build_request(SmartHostSettings("g", url=url, user="relay@example.org"), MAIL, Credentials("t"), AT)
    assert (ours.method, ours.body) == (theirs.method, theirs.body)
    assert ours.url.partition("://")[2] == theirs.uri.partition("://")[2]  # its uploads always use https
    assert ours.headers["content-type"] == theirs.headers["content-type"]


def compare_mailgun(provider: Provider) -> None:
    """Let Mailgun's client send to our server, and compare the forms, which differ only in their boundaries."""
    from mailgun.client import Client

    bodies, respond = [], provider.respond
    provider.respond = lambda path, headers, body: bodies.append(body) or respond(path, headers, body)
    client = Client(auth=("api", "dummy"), api_url=provider.url)
    client.mimemessage.create(data={"to": MAIL.recipients}, files={"message": CONTENT}, domain="example.org")
    (theirs,) = provider.calls
    host = SmartHostSettings("m", url=provider.url, domain="example.org")
    ours = mailgun.build_request(host, MAIL, Credentials("dummy"), AT)
    assert (ours.url, ours.headers["authorization"]) == (provider.url + theirs.path, theirs.headers["authorization"])
    own, other = (
        email.message_from_string(f"Content-Type: {it.headers['content-type']}").get_boundary().encode()
        for it in (ours, theirs)
    )
    assert ours.body.replace(own, other) == bodies[0]


async def send_to_moto(url: str, folder: Path) -> None:
    """Send with a user's key, a wrong key and a role, while moto checks signatures."""
    import boto3
    from botocore.serialize import create_serializer
    from moto.ses.models import ses_backends

    mail, iam, sts = (boto3.client(name, endpoint_url=url) for name in ("sesv2", "iam", "sts"))
    given = {"Destination": {"ToAddresses": MAIL.recipients}, "Content": {"Raw": {"Data": CONTENT}}}
    theirs = create_serializer("rest-json").serialize_to_request(
        given | {"FeedbackForwardingEmailAddress": MAIL.sender}, mail.meta.service_model.operation_model("SendEmail")
    )
    ours = ses.build_request(SmartHostSettings("s", url=url, region="us-east-1"), MAIL, Credentials("dummy"), AT)
    assert (ours.url, json.loads(ours.body)) == (url + theirs["url_path"], json.loads(theirs["body"]))

    mail.create_email_identity(EmailIdentity="example.org")
    iam.create_user(UserName="relay")
    iam.put_user_policy(UserName="relay", PolicyName="p", PolicyDocument=POLICY)
    key = iam.create_access_key(UserName="relay")["AccessKey"]
    arn = iam.create_role(RoleName="r", AssumeRolePolicyDocument="{}")["Role"]["Arn"]
    iam.put_role_policy(RoleName="r", PolicyName="p", PolicyDocument=POLICY)
    role = sts.assume_role(RoleArn=arn, RoleSessionName="relay")["Credentials"]
    switch = urllib.request.Request(f"{url}/moto-api/reset-auth", b"0", {"content-type": "text/plain"})
    await asyncio.to_thread(urllib.request.urlopen, switch)

    section = f'[[smart_host]]\nname = "api"\nprotocol = "ses"\nregion = "us-east-1"\nurl = "{url}"\n'
    content, sent = CONTENT.replace(b"\xe9\r\n.", b"e"), ses_backends["123456789012"]["us-east-1"].sent_messages
    keys = f"aws_access_key_id = {key['AccessKeyId']}\naws_secret_access_key = {key['SecretAccessKey']}"
    (folder / "keys").write_text(keys)
    async with open_exit(folder, section + 'aws_credentials_file = "keys"') as api:
        result = await api.send(content, *MAIL.recipients)
        assert str(result.reply) == f"250 2.0.0 Ok: queued as {sent[-1].id}", result
        assert set(sent[-1].destinations) == set(MAIL.recipients)
        result = await api.send(content.replace(b"example.org", b"other.test"), "ann@example.net")
        assert result.reading.about is About.SENDER, result
        (folder / "keys").write_text(keys + "wrong")
        await api.read_files()
        result = await api.send(content, "ann@example.net")
        assert result.kind is OutcomeKind.LOGIN_REFUSED, result
    os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SESSION_TOKEN"] = role["AccessKeyId"], role["SessionToken"]
    os.environ["AWS_SECRET_ACCESS_KEY"] = role["SecretAccessKey"]
    for source in ("environment", "auto"):
        async with open_exit(folder, section + f'aws_credentials = "{source}"') as api:
            result = await api.send(content, "ann@example.net")
            assert result.kind is OutcomeKind.ACCEPTED, result
    assert len(sent) == 3


def main(libraries: str, folder: str) -> None:
    """Run all comparisons with the packages in the folder `libraries`."""
    assert os.environ["AWS_EC2_METADATA_DISABLED"] == "true"
    sys.path.append(libraries)
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    try:
        url = os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
        compare_signatures()
        with Provider() as provider:
            compare_gmail(provider.url)
            compare_mailgun(provider)
        asyncio.run(send_to_moto(url, Path(folder)))
    finally:
        server.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
