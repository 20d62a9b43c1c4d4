#!/bin/sh
# Checks a package on a fresh machine that systemd runs (a container does): install, port 25, reload, kill, freeze,
# upgrade, remove and install again; mail that waits survives all of it. It creates a node: never run it on a relay.
#   deploy/debian/check.sh smtpmesh_VERSION_ARCH.deb    (smtpmesh-mta_VERSION_all.deb must be in the same folder)
set -eu
package=$1
[ ! -e /etc/smtpmesh/node.toml ] || { echo "$0: this machine has a node already" >&2; exit 1; }

passed() { echo "ok    $*"; }
failed() { echo "FAIL  $*" >&2; journalctl -u smtpmesh -n 20 --no-pager >&2; exit 1; }
pid() { systemctl show -P MainPID smtpmesh; }
waiting() { smtpmesh queue --json | python3 -c 'import json, sys; print(len(json.load(sys.stdin)["deliveries"]))'; }
serves() {
    for _ in $(seq 180); do
        [ "$(systemctl is-active smtpmesh)" = active ] && smtpmesh status >/dev/null 2>&1 && return
        sleep 1
    done
    failed "it does not serve after three minutes"
}
submit() {
    python3 - <<'PYTHON'
import smtplib
with smtplib.SMTP("127.0.0.1", 25, timeout=60) as client:
    client.sendmail("a@example.org", ["b@example.org"], "Subject: test\r\n\r\ntest\r\n")
PYTHON
}

dpkg -i "$package" >/dev/null
# Nobody listens on port 2600: the mail waits.
smtpmesh init --system --name mx1 --address 127.0.0.1 --smart-host 127.0.0.1:2600 >/dev/null
serves
submit; submit
[ "$(waiting)" = 2 ] || failed "two messages wait"
[ "$(ps -o user= -p "$(pid)")" = smtpmesh ] || failed "it does not run as root"
passed "installed; accepts mail on port 25 without being root"

renews() { python3 -c 'import socket; socket.create_connection(("127.0.0.1", 7900), 5)' 2>/dev/null; }
for _ in $(seq 60); do ! renews || break; sleep 1; done
renews || failed "the authority listens"
! setpriv --reuid smtpmesh --regid smtpmesh --clear-groups cat /etc/smtpmesh/ca.key >/dev/null 2>&1 ||
    failed "the relay cannot read ca.key"
smtpmesh invite --valid 1s 2>&1 | grep -q 'smtpmesh join' || failed "invite works beside the authority"
passed "a unit of its own renews certificates"

before=$(pid)
echo 'mistake = 1' >> /etc/smtpmesh/node.toml
! systemctl reload smtpmesh 2>/dev/null || failed "a reload with a mistake fails"
sed -i '$d' /etc/smtpmesh/node.toml
systemctl reload smtpmesh || failed "a reload succeeds"
[ "$(pid)" = "$before" ] || failed "a reload keeps the process"
passed "reload: a mistake is refused, and the node goes on"

kill -KILL "$before"
sleep 2; serves
[ "$(waiting)" = 2 ] || failed "mail waits after a kill"
passed "killed: started again, with its mail"

before=$(pid)
kill -STOP "$before"
for _ in $(seq 120); do [ "$(pid)" = "$before" ] || break; sleep 1; done
[ "$(pid)" != "$before" ] || failed "the watchdog replaces a frozen process"
serves
[ "$(waiting)" = 2 ] || failed "mail waits after a freeze"
passed "frozen: the watchdog replaced it"

before=$(pid)
dpkg -i "$package" >/dev/null
serves
[ "$(pid)" != "$before" ] || failed "an upgrade starts the new version"
[ "$(waiting)" = 2 ] || failed "mail waits after an upgrade"
passed "upgraded with mail in the queue"

dpkg -r smtpmesh >/dev/null 2>&1
[ -e /etc/smtpmesh/node.toml ] || failed "the configuration stays"
! systemctl is-active -q smtpmesh smtpmesh-authority || failed "a removed package does not run"
dpkg -i "$package" >/dev/null
systemctl enable -q --now smtpmesh
serves
[ "$(waiting)" = 2 ] || failed "mail waits after removal"
passed "removed and installed again: the mail is still there"

dpkg -i "$(dirname "$package")"/smtpmesh-mta_*.deb >/dev/null
systemctl stop smtpmesh
echo test | setpriv --reuid nobody --regid nogroup --clear-groups /usr/sbin/sendmail b@example.org
systemctl start smtpmesh
serves
for _ in $(seq 30); do [ "$(waiting)" != 3 ] || break; sleep 1; done
[ "$(waiting)" = 3 ] || failed "the node takes mail that sendmail accepted while it was stopped"
mailq >/dev/null && postqueue -j >/dev/null && newaliases || failed "mailq, postqueue and newaliases work"
passed "sendmail: an ordinary user's mail waited for the node"
