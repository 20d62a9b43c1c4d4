# The sandbox as a service beside an application's test:
#   docker compose -f deploy/compose/sandbox.yaml run --build --rm test
#   docker compose -f deploy/compose/sandbox.yaml down
# Between the two, http://127.0.0.1:8025/?token=token-of-ci shows the mail.
name: smtpmesh-sandbox
services:
  sandbox:
    image: smtpmesh
    build: {context: ../.., dockerfile: deploy/Dockerfile}
    command: [sandbox, --listen, "0.0.0.0:2525", --console-port, "8025"]
    environment: {SMTPMESH_SANDBOX_HOSTS: sandbox, SMTPMESH_SANDBOX_TOKEN: token-of-ci}
    healthcheck: {test: [CMD, smtpmesh, sandbox, info], interval: 5s, start_period: 90s}
    ports: ["127.0.0.1:8025:8025"]
  test:  # put your application's image here
    image: smtpmesh
    depends_on:
      sandbox: {condition: service_healthy}
    entrypoint: [python3, /sandbox_test.py]
    environment: {SANDBOX: "http://sandbox:8025/token-of-ci/sandbox"}
    healthcheck: {disable: true}
    volumes: ["./sandbox_test.py:/sandbox_test.py:ro"]
