# Three relays and two servers that swallow mail, on one machine, to try smtpmesh in containers:
#   docker compose -f deploy/compose/compose.yaml up --build
# Send mail to 127.0.0.1 port 2525, 2526 or 2527. `docker compose stop sink-1` shows how the others take over.
name: smtpmesh
x-relay: &relay
  image: smtpmesh
  restart: unless-stopped
  stop_grace_period: 75s
  depends_on:
    cluster: {condition: service_completed_successfully}

services:
  cluster:  # makes the certificates once
    image: smtpmesh
    build: {context: ../.., dockerfile: deploy/Dockerfile}
    user: "0"
    entrypoint: [sh, /cluster.sh]
    command: [mx1, mx2, mx3]
    healthcheck: {disable: true}
    volumes: ["./cluster.sh:/cluster.sh:ro", "./node.toml:/node.toml:ro", "nodes:/nodes"]
  mx1:
    <<: *relay
    environment: {NODE: mx1, SMTPMESH_CONFIG: /nodes/mx1/node.toml}
    volumes: ["nodes:/nodes"]
    ports: ["127.0.0.1:2525:2525"]
  mx2:
    <<: *relay
    environment: {NODE: mx2, SMTPMESH_CONFIG: /nodes/mx2/node.toml}
    volumes: ["nodes:/nodes"]
    ports: ["127.0.0.1:2526:2525"]
  mx3:
    <<: *relay
    environment: {NODE: mx3, SMTPMESH_CONFIG: /nodes/mx3/node.toml}
    volumes: ["nodes:/nodes"]
    ports: ["127.0.0.1:2527:2525"]
  sink-1: &sink
    image: smtpmesh
    depends_on:
      cluster: {condition: service_completed_successfully}
    entrypoint: [python3, -m, smtp_edge.tools.demo.smart_host]
    command: [--ledger, /tmp/ledger, --address, 0.0.0.0, --port, "2600", --rate, "50"]
    healthcheck: {disable: true}
  sink-2: *sink

volumes: {nodes: {}}
