# The image of rdzv-server. Built from the root of the repository:
#
#     docker build -f deploy/Dockerfile -t rdzv .
#
# deploy/README.md tells how to run it, and why a bare `docker run rdzv` refuses to start.
ARG BASE_IMAGE=python:3.13-slim-bookworm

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
# Only files whose hashes are listed, and only wheels: nothing foreign is run, nothing else fetched.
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
# The wheel is named by its path: by its name alone pip could take a foreign one from an index.
# hadolint ignore=DL3013
RUN pip --python /opt/build/bin/python wheel --no-index --no-deps --no-build-isolation \
        --wheel-dir /wheels . \
    && set -- /wheels/rdzv-*.whl \
    && pip --python /opt/rdzv/bin/python install --no-index "$1[server,http]"

FROM ${BASE_IMAGE}
COPY --from=build /opt/rdzv /opt/rdzv
# The slim base has no byte code of the standard library and a read-only root cannot keep any, so
# each start and each health check would compile it again. It also proves that everything imports.
RUN /opt/rdzv/bin/python -c \
    'import rdzv.cli, rdzv_server.net.main, rdzv_server.http.side, uvloop'

# Loopback inside a container reaches nobody, so the image listens on all addresses. That needs a token
# (RDZV_TOKEN_FILE) or the explicit word of whoever runs it that it is meant without one
# (--insecure-no-auth); neither is given here. It is a variable and not a CMD so that flags after the
# image's name add to it instead of replacing it.
ENV PATH=/opt/rdzv/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    RDZV_HOST=0.0.0.0

# Not listed in /etc/passwd: nothing looks it up. A number is what Kubernetes' runAsNonRoot checks.
USER 65532:65532
# Nodes and workers; health and metrics.
EXPOSE 29500 29501
# The server handles signals as process 1 itself: told to stop, it ends in order and exits with 0.
STOPSIGNAL SIGTERM
# At the main port, since that is where the work is done, and the other one can be off.
# `rdzv status` asks again for 2 s and then exits with 1. Host and port as the server reads them,
# which needs a shell; token and TLS by the variables that both read.
# hadolint ignore=DL3025
HEALTHCHECK --interval=10s --timeout=5s --start-period=5s --retries=3 \
    CMD rdzv --timeout 2 --server "[${RDZV_HOST:-127.0.0.1}]:${RDZV_PORT:-29500}" status \
        >/dev/null || exit 1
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
