# fluvial's services: docker build -f docker/Dockerfile -t fluvial .
# The base needs `python3` (3.14) with venv, glibc, and useradd.
ARG BASE_IMAGE=python:3.14-slim

FROM ${BASE_IMAGE} AS base
# The processor that kernels are compiled for. With `generic`, they run on every model of the image's architecture.
ARG CPU=generic
ENV PATH=/opt/fluvial/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    NUMBA_CPU_NAME=${CPU} \
    NUMBA_CPU_FEATURES=""

FROM base AS packages
WORKDIR /source
COPY requirements.lock ./
# The locked versions, verified by their hashes. First uv itself, by pip.
RUN awk '/^uv==/ {found = 1} found {print} found && !/\\$/ {exit}' requirements.lock > uv.lock \
    && python3 -m venv /opt/uv \
    && /opt/uv/bin/pip install --no-cache-dir --require-hashes --no-deps -r uv.lock \
    && /opt/uv/bin/uv venv --python "$(command -v python3)" /opt/fluvial
COPY pyproject.toml ./
COPY docker/omitted.txt docker/
RUN /opt/uv/bin/uv pip install --python /opt/fluvial --no-cache --compile-bytecode --require-hashes \
    --constraints requirements.lock --excludes docker/omitted.txt \
    --extra cloud --extra mysql --extra otel --extra protobuf -r pyproject.toml

FROM packages AS build
COPY README.md LICENSE ./
COPY src src
COPY schemas schemas
COPY producers producers
COPY stream_apps stream_apps
COPY sinks sinks
RUN /opt/uv/bin/uv pip install --python /opt/fluvial --no-cache --no-deps --build-constraints requirements.lock . \
    && python -m compileall -q /opt/fluvial/lib/python*/site-packages/fluvial
# Compiling takes minutes. The builder keeps the result, and later builds reuse it unless a kernel has changed.
RUN --mount=type=cache,target=/var/cache/fluvial \
    export FLUVIAL_CACHE_DIR=/var/cache/fluvial/$NUMBA_CPU_NAME \
    && fluvial compile --all \
    && mkdir -p /opt/fluvial/share/fluvial/kernels \
    && cp -R "$(python -c 'from fluvial.base.compiling.kernel_cache import current_folder; print(current_folder())')" \
        /opt/fluvial/share/fluvial/kernels/

FROM base
RUN useradd --uid 10001 --create-home fluvial
COPY --from=build /opt/fluvial /opt/fluvial
COPY docker/is-ready /usr/local/bin/
# A number, because Kubernetes cannot check `runAsNonRoot` with a name.
USER 10001
WORKDIR /home/fluvial
RUN mkdir keys mqtt storage views
STOPSIGNAL SIGTERM
ENTRYPOINT ["fluvial"]
CMD ["--help"]
