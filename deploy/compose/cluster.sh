#!/bin/sh
# Makes a folder with certificates for each node named, below /nodes, unless it is there. The first holds ca.key.
set -eu
first=$1
for node; do
    folder=/nodes/$node
    [ ! -e "$folder/node.toml" ] || continue
    if [ "$node" = "$first" ]; then
        smtpmesh init "$folder" --cluster compose >/dev/null
    else
        # --from reads the first node's node.toml, which takes its name from this variable.
        NODE=$first smtpmesh init "$folder" --from "/nodes/$first" >/dev/null
    fi
    cp /node.toml "$folder/node.toml"
done
chown -R 10025:10025 /nodes
