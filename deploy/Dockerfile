# One image for relays. Build it in the root of a checkout; docker, podman and buildah do:
#   docker build -t smtpmesh -f deploy/Dockerfile .
# It has the extras speed, notify, postgres and aws. `--build-arg EXTRAS=ldap,sql` adds others; docs/install.md lists them.
# Without a file at SMTPMESH_CONFIG, variables such as SMTPMESH_SMART_HOSTS set up a single relay: docs/deploy.md.
ARG BASE=docker.io/library/python:3.15-slim
FROM ${BASE} AS system
RUN groupadd -g 10025 smtpmesh && useradd -r -u 10025 -g 10025 -d /var/lib/smtpmesh -m smtpmesh
ENV PATH=/opt/smtpmesh/bin:$PATH

FROM system AS build
RUN apt-get update -qq && apt-get install -y -qq --no-install-recommends git
# The libraries come first, so that a change of the source does not install them again.
COPY deploy/requirements-build.lock deploy/requirements-extras.lock /src/deploy/
RUN python3 -m venv /opt/smtpmesh && python3 -m venv /tools \
 && /tools/bin/pip install -q --no-cache-dir --require-hashes -r /src/deploy/requirements-build.lock \
 && /tools/bin/pip wheel -q --no-cache-dir --use-pep517 --no-build-isolation --require-hashes \
    -r /src/deploy/requirements-extras.lock -w /locked
ARG EXTRAS=""
COPY pyproject.toml /src/
COPY deploy/extras.py /src/deploy/
RUN python3 /src/deploy/extras.py "speed,notify,postgres,aws,$EXTRAS" > /wanted.txt \
 && pip install -q --no-index --find-links /locked -r /wanted.txt
COPY . /src
RUN /tools/bin/pip wheel -q --no-cache-dir --no-build-isolation --no-deps -w /built /src \
 && pip install -q --no-index --no-deps /built/*.whl \
 && rm -rf /opt/smtpmesh/lib/python3*/site-packages/pip* /opt/smtpmesh/lib/python3*/site-packages/setuptools* \
    /opt/smtpmesh/lib/python3*/site-packages/distutils-precedence.pth /opt/smtpmesh/bin/pip* \
 && find /opt/smtpmesh -type d -name tests -prune -exec rm -rf {} +

FROM system
COPY --from=build /opt/smtpmesh /opt/smtpmesh
ENV SMTPMESH_CONFIG=/etc/smtpmesh/node.toml
USER 10025:10025
VOLUME /var/lib/smtpmesh
# Clients, mail between relays, gossip, metrics and health.
EXPOSE 2525 7925 7946 9427
STOPSIGNAL SIGTERM
# This asks only whether the process answers. `smtpmesh health` also reports a provider's outage, which a new container
# would not end.
HEALTHCHECK --start-period=60s CMD smtpmesh status --local || exit 1
ENTRYPOINT ["smtpmesh"]
CMD ["run"]
