#!/bin/sh
# Builds smtpmesh_VERSION_ARCH.deb and smtpmesh-mta_VERSION_all.deb in the current folder, on the Debian release that
# they are for. It needs python3.15 on the PATH, installs nothing on this machine, and does not need root.
#   apt-get install binutils
#   deploy/debian/build.sh [EXTRA,EXTRA...]
# docs/install.md lists the extras. DEBFULLNAME and DEBEMAIL name the maintainer, as for Debian's own tools. WHEEL can
# name a wheel of this source that is built already.
set -eu
umask 022
extras=${1:-}
python=python3.15
command -v $python >/dev/null || { echo "The build needs $python on the PATH." >&2; exit 1; }
source=$(cd "$(dirname "$0")/../.." && pwd)
$python "$source/deploy/extras.py" "$extras" >/dev/null
version=$(cd "$source/deploy" && $python -Bc 'from version import *; print(to_debian(find_version()))')
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
stage=$work/stage
target=$stage/opt/smtpmesh
pip() { "$target/bin/python3" -m pip -q --no-cache-dir "$@"; }
wheel() { "$work/tools/bin/pip" -q --no-cache-dir wheel --use-pep517 --no-build-isolation -w "$work/wheels" "$@"; }

echo "Downloading the libraries and building smtpmesh $version. This takes a minute or two." >&2
$python -m venv "$work/tools"
"$work/tools/bin/pip" -q --no-cache-dir install --require-hashes -r "$source/deploy/requirements-build.lock"
wheel --no-deps "${WHEEL:-$source}"
$python -m venv "$target"
pip install --no-compile --only-binary :all: --require-hashes -r "$source/deploy/requirements.lock"
# The extras are installed later and stay as they are, because strip damages the libraries that NumPy brings.
find "$target" -name '*.so*' -type f -exec strip --strip-unneeded {} + 2>/dev/null || true
[ -z "$extras" ] || wheel --require-hashes -r "$source/deploy/requirements-extras.lock"
# Without the index and the builder's settings, pip can take only the locked files from above.
PIP_CONFIG_FILE=/dev/null PIP_FIND_LINKS="$work/wheels" pip install --no-compile --no-index "smtpmesh[$extras]"
packages=$(echo "$target"/lib/python3*/site-packages)
rm -rf "$packages"/pip "$packages"/pip-* "$packages"/setuptools* "$packages"/_distutils_hack \
    "$packages"/distutils-precedence.pth "$target"/bin/pip* "$target"/bin/[Aa]ctivate*
find "$target" -type d \( -name __pycache__ -o -name tests \) -prune -exec rm -rf {} +
# The commands name the folder of the environment, which will be /opt/smtpmesh.
find "$target/bin" -type f -exec sed -i "s|$stage||g" {} +
# These name the Python of this machine. postinst makes them for that of the server.
rm "$target/pyvenv.cfg" "$target"/bin/python*
ln -s python3 "$target/bin/python"

mkdir -p "$stage/DEBIAN" "$stage/usr/bin" "$stage/usr/lib/sysusers.d" "$stage/lib/systemd/system" "$stage/etc/smtpmesh"
install -m 644 "$source"/deploy/systemd/*.service "$stage/lib/systemd/system/"
install -m 644 "$source/deploy/systemd/smtpmesh.sysusers" "$stage/usr/lib/sysusers.d/smtpmesh.conf"
ln -s /opt/smtpmesh/bin/smtpmesh "$stage/usr/bin/smtpmesh"
for script in preinst postinst prerm postrm; do
    sed "s/@PYTHON@/$python/" "$source/deploy/debian/$script" > "$stage/DEBIAN/$script"
    chmod 755 "$stage/DEBIAN/$script"
done
cat > "$stage/DEBIAN/control" <<CONTROL
Package: smtpmesh
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: ${DEBFULLNAME:-smtpmesh} <${DEBEMAIL:-root@localhost}>
Installed-Size: $(du -sk --apparent-size "$stage" | cut -f 1)
Depends: systemd
Suggests: $python
Section: mail
Priority: optional
Description: cluster of cooperating SMTP relays
 Relays that measure their next hops, share what they measure, and route mail
 around failures.
CONTROL
dpkg-deb --root-owner-group -Zxz --build "$stage" .
"$source/deploy/debian/build-mta.sh" "$version"
