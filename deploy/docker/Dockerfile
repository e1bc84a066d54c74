# An image with psctl as its entry point. Build it from the repository root:
#   docker build -t ps -f deploy/docker/Dockerfile .
#   docker build -t ps --build-arg EXTRAS=torch,experiments -f deploy/docker/Dockerfile .
ARG PYTHON=3.13

FROM python:${PYTHON}-slim AS build
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
ARG EXTRAS=
# hadolint ignore=DL3013
RUN --mount=type=cache,target=/root/.cache/pip \
    pip install --prefix /installed ".${EXTRAS:+[$EXTRAS]}"
# Fail the build if the native kernels are missing: pip would silently install the slower NumPy fallback.
RUN ls /installed/lib/python*/site-packages/ps/kernels/_native*.so

FROM python:${PYTHON}-slim
COPY --from=build /installed /usr/local
# Writable for any --user. New volumes inherit these permissions.
RUN install -d -m 1777 /work /checkpoints
WORKDIR /work
# Libraries write their caches to HOME. Unbuffered output appears in the container log immediately.
ENV HOME=/work PYTHONUNBUFFERED=1
USER 1000:1000
ENTRYPOINT ["psctl"]
CMD ["--help"]
