#!/bin/sh
# Prints the example's cluster.toml and forwards.toml, and then the smart hosts, routes and [dsn] of the named file.
set -e
cat "$(dirname "$0")/cluster.toml" "$(dirname "$0")/forwards.toml"
echo
awk '/^[ \t]*\[/ { keep = /^[ \t]*\[\[?[ \t]*(smart_host|route|dsn)[]. \t]/ } keep' "$1"
