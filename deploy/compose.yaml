# A cluster for evaluation, without TLS or authentication. Published on loopback: the console at
# http://127.0.0.1:8090, and a broker for Kafka clients at 127.0.0.1:9092. Other containers use broker:19092.
name: bookkeeper

x-environment: &environment
  BK_allowUnauthenticatedAccess: >-
    ${BK_allowUnauthenticatedAccess:?every container of this network and every user of this machine could read and
    delete all data. Use deploy/cluster/compose.yaml, or accept that with BK_allowUnauthenticatedAccess=true in deploy/.env}
  BK_metadataServiceUri: zk+hierarchical://zookeeper:2181/ledgers
  # Serve only /metrics, for the console and Prometheus. The admin API would need a token.
  BK_httpServerEnabled: "false"
  BK_statsProviderClass: org.apache.bookkeeper.stats.prometheus.PrometheusMetricsProvider
  BK_prometheusStatsHttpPort: "8080"
  BK_directMemoryBudgetMb: "256"

x-service: &service
  image: bookkeeper-ledger
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 90s
  depends_on:
    init: {condition: service_completed_successfully}

x-bookie: &bookie
  <<: *service
  # The optional credentials for the cluster's bucket. See docs/operate/object-storage.md.
  env_file: [{path: bucket.env, required: false}]

services:
  zookeeper:
    image: zookeeper:3.9
    restart: unless-stopped
    volumes: [zookeeper:/data, zookeeper-log:/datalog]
    healthcheck: {test: [CMD, zkServer.sh, status], interval: 5s, retries: 24}

  init:
    image: bookkeeper-ledger
    pull_policy: build
    build: {context: .., dockerfile: deploy/Dockerfile, args: [BOOKKEEPER_COMPILED]}
    command: [sh, -c, bookkeeper shell whatisinstanceid || bookkeeper shell initnewcluster]
    environment: *environment
    depends_on:
      zookeeper: {condition: service_healthy}

  bookie1:
    <<: *bookie
    environment: {<<: *environment, BK_advertisedAddress: bookie1}
    volumes: [bookie1:/var/lib/bookkeeper]

  bookie2:
    <<: *bookie
    environment: {<<: *environment, BK_advertisedAddress: bookie2}
    volumes: [bookie2:/var/lib/bookkeeper]

  bookie3:
    <<: *bookie
    environment: {<<: *environment, BK_advertisedAddress: bookie3}
    volumes: [bookie3:/var/lib/bookkeeper]

  bookie4:
    <<: *bookie
    environment: {<<: *environment, BK_advertisedAddress: bookie4}
    volumes: [bookie4:/var/lib/bookkeeper]

  broker:
    <<: *service
    command:
      - bookkeeper
      - broker
      - --override=listeners=HOST://:9092,NETWORK://:19092
      - --override=advertised.listeners=HOST://127.0.0.1:9092,NETWORK://broker:19092
      - --override=listener.security.protocol.map=HOST:PLAINTEXT,NETWORK:PLAINTEXT
      - --override=metrics.address=0.0.0.0:8080
    environment: *environment
    ports: ["127.0.0.1:9092:9092"]

  maintenance:
    <<: *service
    command: [bookkeeper, stream, maintain, --every=60, --create]
    environment: *environment

  console:
    <<: *service
    command: [bookkeeper, console, --host, 0.0.0.0, --port, "8090"]
    environment: *environment
    ports: ["127.0.0.1:8090:8090"]

volumes: {zookeeper: {}, zookeeper-log: {}, bookie1: {}, bookie2: {}, bookie3: {}, bookie4: {}}
