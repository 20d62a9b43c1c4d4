#!/bin/sh
# Prints the example's cluster.toml and forwards.toml, and then the smart hosts and routes of the cluster.toml that is named.
set -e
cat "$(dirname "$0")/cluster.toml" "$(dirname "$0")/forwards.toml"
echo
awk '/^[ \t]*\[/ { keep = /^[ \t]*\[\[?[ \t]*(smart_host|route)[]. \t]/ } keep' "$1"
