#!/bin/sh
# Builds smtpmesh-mta_VERSION_all.deb in the current folder; build.sh calls this script. The package makes smtpmesh the
# machine's sendmail. It is separate because Debian allows one mail-transport-agent, and a relay may run beside Postfix.
#   deploy/debian/build-mta.sh VERSION
set -eu
version=$1
here=$(dirname "$0")
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT

install -d -m 755 "$stage" "$stage/DEBIAN" "$stage/usr" "$stage/usr/bin" "$stage/usr/lib" "$stage/usr/sbin"
install -m 755 "$here/sendmail" "$stage/usr/sbin/sendmail"
for link in lib/sendmail bin/mailq bin/newaliases sbin/postqueue; do
    ln -s ../sbin/sendmail "$stage/usr/$link"
done
install -m 755 "$here/mta.postinst" "$stage/DEBIAN/postinst"
cat > "$stage/DEBIAN/control" <<CONTROL
Package: smtpmesh-mta
Version: $version
Architecture: all
Maintainer: ${DEBFULLNAME:-smtpmesh} <${DEBEMAIL:-root@localhost}>
Depends: smtpmesh (>= $version)
Provides: mail-transport-agent
Conflicts: mail-transport-agent
Replaces: mail-transport-agent
Section: mail
Priority: optional
Description: sendmail, mailq, postqueue and newaliases for smtpmesh
 Lets cron, PHP and scripts send their mail through the smtpmesh node of this
 machine. This package replaces Postfix or Exim.
CONTROL
dpkg-deb --root-owner-group -Zxz --build "$stage" .
