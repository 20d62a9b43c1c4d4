"""Requests of providers and reports by mail, written after their documents. The tests and the fuzzer use them."""

import json

ANN = "ann@example.net"
MESSAGE_ID = "invoice-1042@example.org"
NO_USER = "550 5.1.1 no such user"
BLOCKED = "550 5.7.1 Messages from [192.0.2.10] were not sent, as part of their network is on our block list"
WORDINGS = (
    "550 5.1.1 <{address}>: Recipient address rejected: User unknown",
    "550 5.1.10 RecipientNotFound; Recipient {address} not found",
    "550 No such user ({address})",
    "550 5.1.1 {address}... User unknown",
    "550 5.1.1 {name}... User unknown",
    '550 5.1.1 unknown user: "{name}"',
    "550 5.1.1 User {name} does not exist",
    "550 No such user: {name}",
    "<{address}>: host mx.example.net[192.0.2.1] said: 550 5.1.1 User unknown",
    "550 5.1.1 undeliverable: host store.test[192.0.2.25] said: 550 <{address}>: Address rejected: User unknown",
    "550 5.1.1 Server 192.0.2.25 rejected '{address}': no such user",
)
"""Ways to say that an `address` with the local part `name` does not exist."""


def ses_event(kind="Permanent", subtype="General", **recipient):
    bounce = {"bounceType": kind, "bounceSubType": subtype, "bouncedRecipients": [{"emailAddress": ANN, **recipient}]}
    mail = {"messageId": "0100-abcdef", "destination": [ANN], "headers": [{"name": "Message-Id", "value": MESSAGE_ID}]}
    return {"notificationType": "Bounce", "bounce": bounce, "mail": mail}


def ses_complaint(**fields):
    complaint = {"complainedRecipients": [{"emailAddress": f"Ann <{ANN}>"}], **fields}
    return {"eventType": "Complaint", "complaint": complaint, "mail": {"messageId": "0100-abcdef"}}


def sns(event):
    return {"Type": "Notification", "Message": json.dumps(event)}


def sendgrid(event, **fields):
    return [
        {"email": ANN, "event": event, "smtp-id": f"<{MESSAGE_ID}>", "sg_message_id": "AbCdEfGh.recvd-1.0", **fields}
    ]


def mailgun(event, **fields):
    return {
        "event-data": {"event": event, "recipient": ANN, "message": {"headers": {"message-id": MESSAGE_ID}}, **fields}
    }


def mailgun_failure(severity, reason, code, message):
    return mailgun(
        "failed", severity=severity, reason=reason, **{"delivery-status": {"code": code, "message": message}}
    )


def postmark(kind, record="Bounce", details=f"smtp;{NO_USER}"):
    uuid = "11111111-2222-3333-4444-555555555555"
    return {"RecordType": record, "Type": kind, "MessageID": uuid, "Email": ANN, "Details": details}


def own(recipient=ANN, message_id=MESSAGE_ID, reply=NO_USER, kind="bounced"):
    return {"type": kind, "recipient": recipient, "message_id": f"<{message_id}>", "reply": reply}


def report_mail(kind, fields, returned=f"Message-ID: <{MESSAGE_ID}>\nTo: Ann <{ANN}>"):
    text = (
        f"From: daemon@provider.example\nContent-Type: multipart/report; report-type={kind}; boundary=b\n\n"
        f"--b\nContent-Type: text/plain\n\nSee below.\n--b\nContent-Type: message/{kind}\n\n{fields}\n\n"
        f"--b\nContent-Type: text/rfc822-headers\n\n{returned}\n\n--b--\n"
    )
    return text.replace("\n", "\r\n").encode()


def bounce_mail(reply=NO_USER, action="failed", kind="delivery-status", **returned):
    recipient = f"Final-Recipient: rfc822; {ANN}\nAction: {action}\nStatus: 5.0.0\nDiagnostic-Code: smtp; {reply}"
    return report_mail(kind, f"Reporting-MTA: dns; provider.example\n\n{recipient}", **returned)


REQUESTS = {
    "ses": sns(ses_event(status="5.1.1", diagnosticCode=f"smtp; {NO_USER}")),
    "sendgrid": sendgrid("bounce", type="bounce", reason=NO_USER, status="5.1.1"),
    "mailgun": mailgun_failure("permanent", "bounce", 550, "5.1.1 no such user"),
    "postmark": postmark("HardBounce"),
    "smtpmesh": own(),
}
"""For each format, the report that `ANN` does not exist."""
