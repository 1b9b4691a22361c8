# fluvial's services: docker build -f docker/Dockerfile -t fluvial .
FROM python:3.12-slim AS build
WORKDIR /source
COPY requirements.lock pyproject.toml README.md ./
# The locked versions, verified by their hashes. First uv itself, by pip.
RUN awk '/^uv==/ {found = 1} found {print} found && !/\\$/ {exit}' requirements.lock > uv.lock \
    && pip install --no-cache-dir --require-hashes --no-deps -r uv.lock \
    && uv venv /opt/fluvial
COPY docker/omitted.txt docker/
RUN uv pip install --python /opt/fluvial --no-cache --compile-bytecode --require-hashes --constraints requirements.lock \
    --excludes docker/omitted.txt --extra cloud --extra otel --extra protobuf -r pyproject.toml
COPY src src
COPY schemas schemas
COPY producers producers
COPY stream_apps stream_apps
COPY sinks sinks
RUN uv pip install --python /opt/fluvial --no-cache --compile-bytecode --no-deps --build-constraints requirements.lock .

FROM python:3.12-slim
RUN useradd --uid 10001 --create-home fluvial
COPY --from=build /opt/fluvial /opt/fluvial
ENV PATH=/opt/fluvial/bin:$PATH \
    PYTHONUNBUFFERED=1
USER fluvial
WORKDIR /home/fluvial
RUN mkdir keys mqtt
STOPSIGNAL SIGTERM
ENTRYPOINT ["fluvial"]
CMD ["--help"]
