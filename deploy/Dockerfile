# The image of rdzv-server. Build it from the root of the repository:
#
#     docker build -f deploy/Dockerfile -t rdzv .
#
# docs/operate/container.md explains how to run it.
ARG BASE_IMAGE=python:3.15-slim-bookworm

FROM ${BASE_IMAGE} AS build
# For builds behind a mirror or without a network: `--build-arg PIP_INDEX_URL=…`. pip reads them
# from its environment, and they stay in this stage.
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_FIND_LINKS
ARG PIP_NO_INDEX
ENV PIP_NO_CACHE_DIR=1 \
    PIP_ROOT_USER_ACTION=ignore
WORKDIR /src
COPY deploy/requirements.txt deploy/requirements-build.txt deploy/
# Only wheels with listed hashes are installed, so no third-party build code runs.
RUN python -m venv --without-pip /opt/build \
    && python -m venv --without-pip /opt/rdzv \
    && pip --python /opt/build/bin/python install --require-hashes --only-binary :all: \
        -r deploy/requirements-build.txt \
    && pip --python /opt/rdzv/bin/python install --require-hashes --only-binary :all: \
        -r deploy/requirements.txt
COPY pyproject.toml README.md LICENSE ./
COPY client client
COPY proto proto
COPY server server
# Install the wheel by its path. Given only a name, pip could fetch another package from an index.
# hadolint ignore=DL3013
RUN pip --python /opt/build/bin/python wheel --no-index --no-deps --no-build-isolation \
        --wheel-dir /wheels . \
    && set -- /wheels/rdzv-*.whl \
    && pip --python /opt/rdzv/bin/python install --no-index "$1[server]"

FROM ${BASE_IMAGE}
COPY --from=build /opt/rdzv /opt/rdzv
# The slim base has no byte code of the standard library and a read-only root cannot keep any, so
# each start and each health check would compile it again. It also proves that everything imports.
RUN /opt/rdzv/bin/python -c \
    'import rdzv.cli.commands, rdzv_server.cli, rdzv_server.process, rdzv_server.http.server, uvloop'

# Loopback is unreachable from outside a container, so the image listens on all addresses. The
# server then needs RDZV_TOKEN_FILE or --insecure-no-auth. This is a variable because flags after
# the image's name would replace a CMD.
ENV PATH=/opt/rdzv/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    RDZV_HOST=0.0.0.0

# Kubernetes' runAsNonRoot needs a numeric user. No entry in /etc/passwd is required.
USER 65532:65532
# The main port, and the port for health and metrics.
EXPOSE 29500 29501
# The server handles signals itself, so it needs no init process.
STOPSIGNAL SIGTERM
# Check the main port, because the HTTP port can be off. A shell is needed to expand host and port.
# `rdzv` takes the token and the TLS settings from the same variables as the server.
# hadolint ignore=DL3025
HEALTHCHECK --interval=10s --timeout=5s --start-period=5s --retries=3 \
    CMD rdzv --timeout 2 --server "[${RDZV_HOST:-127.0.0.1}]:${RDZV_PORT:-29500}" status \
        --server-only >/dev/null || exit 1
ENTRYPOINT ["rdzv-server"]

ARG BASE_IMAGE
ARG VERSION=unknown
ARG REVISION=unknown
LABEL org.opencontainers.image.title="rdzv" \
      org.opencontainers.image.description="Rendezvous server for elastic distributed training" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}" \
      org.opencontainers.image.base.name="${BASE_IMAGE}"
