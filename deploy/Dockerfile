# Build from the root of a clone: docker build -f deploy/Dockerfile -t bookkeeper-ledger .

# Nodes with a join file run this etcd, and the tests build the same release. A cluster cannot skip a minor release.
ARG ETCD_IMAGE=gcr.io/etcd-development/etcd:v3.7.4
FROM $ETCD_IMAGE AS etcd

FROM python:3.13 AS build
WORKDIR /source
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY tools/hatch_build.py tools/
COPY src src
RUN python -m venv /opt/bookkeeper
# 0 skips compiling: the build is minutes quicker, and the servers need more CPU time.
ARG BOOKKEEPER_COMPILED=1
RUN /opt/bookkeeper/bin/pip install --constraint constraints.txt '.[zookeeper,etcd,broker,s3]'

FROM python:3.13-slim
COPY --from=etcd /usr/local/bin/etcd /usr/local/bin/etcd
COPY --from=build /opt/bookkeeper /opt/bookkeeper
COPY deploy/bk_server.conf /etc/bookkeeper/bk_server.conf
RUN useradd --uid 10000 --user-group bookkeeper && install -d -o bookkeeper -g bookkeeper /var/lib/bookkeeper \
    && install -d -m 700 -o bookkeeper -g bookkeeper /var/lib/bookkeeper-shared
ENV PATH=/opt/bookkeeper/bin:$PATH
ENV BOOKIE_CONF=/etc/bookkeeper/bk_server.conf
USER 10000
VOLUME /var/lib/bookkeeper
EXPOSE 3181 8080 9092
CMD ["bookkeeper", "bookie"]
