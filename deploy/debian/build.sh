#!/bin/sh
# Builds smtpmesh_VERSION_ARCH.deb and smtpmesh-mta_VERSION_all.deb in the current folder, on the Debian release that
# they are for. Run it as root: the virtual environment is made at its final place, /opt/smtpmesh, which must not exist.
#   apt-get install python3-venv binutils
#   deploy/debian/build.sh [EXTRA,EXTRA...]
# docs/install.md lists the extras.
set -eu
extras=${1:-}
source=$(cd "$(dirname "$0")/../.." && pwd)
target=/opt/smtpmesh
[ ! -e $target ] || { echo "$0: $target exists: build on a machine without smtpmesh" >&2; exit 1; }
stage=$(mktemp -d)
trap 'rm -rf "$stage" $target' EXIT

/usr/bin/python3 -m venv $target
$target/bin/pip install -q --no-cache-dir --only-binary :all: --require-hashes -r "$source/deploy/requirements.lock"
$target/bin/pip install -q --no-cache-dir --no-deps "$source"
[ -z "$extras" ] || $target/bin/pip install -q --no-cache-dir "$source[$extras]"
version=$(cd "$source/deploy" && python3 -Bc 'from version import *; print(to_debian(find_version()))')
packages=$(echo $target/lib/python3*/site-packages)
minor=$(python3 -c 'import sys; print(sys.version_info.minor)')
rm -rf "$packages"/pip "$packages"/pip-* "$packages"/setuptools* "$packages"/_distutils_hack \
    "$packages"/distutils-precedence.pth $target/bin/pip*
find $target -type d \( -name __pycache__ -o -name tests \) -prune -exec rm -rf {} +
find $target -name '*.so*' -type f -exec strip --strip-unneeded {} + 2>/dev/null || true

mkdir -p "$stage/DEBIAN" "$stage/opt" "$stage/usr/bin" "$stage/usr/lib/sysusers.d" "$stage/lib/systemd/system" \
    "$stage/etc/smtpmesh"
cp -a $target "$stage/opt/"
cp "$source"/deploy/systemd/*.service "$stage/lib/systemd/system/"
cp "$source/deploy/systemd/smtpmesh.sysusers" "$stage/usr/lib/sysusers.d/smtpmesh.conf"
ln -s $target/bin/smtpmesh "$stage/usr/bin/smtpmesh"
for script in postinst prerm postrm; do
    install -m 755 "$source/deploy/debian/$script" "$stage/DEBIAN/$script"
done
cat > "$stage/DEBIAN/control" <<CONTROL
Package: smtpmesh
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: smtpmesh <root@localhost>
Depends: python3 (>= 3.$minor), python3 (<< 3.$((minor + 1))), systemd
Section: mail
Priority: optional
Description: cluster of cooperating SMTP relays
 Relays that measure their next hops, share what they measure, and route mail
 around failures.
CONTROL
dpkg-deb --root-owner-group -Zxz --build "$stage" .
"$source/deploy/debian/build-mta.sh" "$version"
