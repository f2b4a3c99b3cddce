# One image for agents, store servers, Spark's executors, the HTTP API and Dagster. From the repository's root:
#   docker build --file infra/Dockerfile --tag rollforward .
# For an earlier Spark, add for example --build-arg SPARK_VERSION=4.2.1.
ARG SPARK_VERSION=4.3.0

FROM python:3.14-slim-trixie AS build
ARG SPARK_VERSION
WORKDIR /src
COPY . .
RUN python -m venv /tmp/uv && /tmp/uv/bin/pip install --no-cache-dir uv==0.14.1
# Another Spark takes the place of the lock file's entry, which ends with its last hash.
RUN grep --quiet "^pyspark==$SPARK_VERSION " infra/image.lock \
    || sed --in-place '/^pyspark==/,/[^\\]$/d' infra/image.lock
RUN python -m venv /opt/rollforward \
    && /tmp/uv/bin/uv pip install --python /opt/rollforward/bin/python --no-cache --compile-bytecode \
        --constraint infra/image.lock ".[cloud,kubernetes,traces]" "pyspark==$SPARK_VERSION"

FROM python:3.14-slim-trixie
ARG SPARK_VERSION
# Spark 4.1 does not run on Java 25. Spark's scripts call ps. tini reaps the processes that a killed driver leaves.
RUN case "$SPARK_VERSION" in 4.1.*) java=21 ;; *) java=25 ;; esac \
    && apt-get update \
    && apt-get install --yes --no-install-recommends "openjdk-$java-jre-headless" procps tini \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 10001 --user-group --create-home rollforward \
    && install --directory --owner 10001 --group 10001 /data /var/cache/user /opt/dagster/dagster_home
COPY --from=build /opt/rollforward /opt/rollforward
# Numba uses a cache only if it can write to it, and only on the CPU model that it compiled for.
ENV PATH=/opt/rollforward/bin:/usr/local/bin:/usr/bin:/bin \
    XDG_CACHE_HOME=/var/cache/user \
    NUMBA_CACHE_DIR=/var/cache/user/numba \
    NUMBA_CPU_NAME=generic \
    PYTHONUNBUFFERED=1 \
    ROLLFORWARD_HOME=/data/rollforward \
    ROLLFORWARD_PACKAGE_DIR=/data/packages
USER 10001:10001
WORKDIR /home/rollforward
# So that no container compiles the loops, makes the JVM's class archives, or downloads Spark's Kafka connector, Maven or
# the servers of the demo.
RUN python -m ops.machine.warm_up --delta \
    && python -c "from ops.machine.environment import script_jars; script_jars()" \
    && python -c "from infra import jars, java; found = java.find_java(jars.default_cache()); \
[jars.resolve(name, found) for name in ('maven', 'kafka', 's3proxy')]"
ENTRYPOINT ["tini", "--"]
CMD ["rollforward", "--help"]
