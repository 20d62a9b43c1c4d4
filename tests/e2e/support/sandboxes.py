"""Starts `smtpmesh sandbox`, and calls it by its commands and by HTTP."""

import contextlib
import json
import secrets
import subprocess
import sys
import urllib.error
import urllib.request

from click.testing import CliRunner

from smtp_edge.cli import cli

SANDBOX = [sys.executable, "-m", "smtp_edge.cli", "sandbox"]


@contextlib.contextmanager
def start(*options):
    name = secrets.token_hex(4)
    command = [*SANDBOX, "--name", name, "--listen", "127.0.0.1:0", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield name, process
        finally:
            process.kill()


def call(name, *words):
    return json.loads(CliRunner().invoke(cli, ["sandbox", *words, "--name", name, "--json"]).stdout)


def request(url, body, **headers):
    """Return the status and the body of the response. Without a body, the request is a GET."""
    asked = urllib.request.Request(url, body, {"Content-Type": "application/json"} | headers)
    try:
        response = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(asked, timeout=120)
    except urllib.error.HTTPError as refusal:
        response = refusal
    with response:
        return response.status, response.read()


def post(info, command, **fields):
    return json.loads(request(f"{info['control']}/{command}", json.dumps(fields).encode())[1])
