# Three nodes with TLS, credentials, their own etcd and metadata backups. See docs/deployments/compose.md.
name: bookkeeper-cluster

x-environment: &environment
  BOOKKEEPER_JOIN: /var/lib/bookkeeper/node.join
  BOOKIE_CONF: /var/lib/bookkeeper/conf/node.conf
  # The name by which Kafka clients outside the Compose network reach this machine.
  KAFKA_HOST: ${KAFKA_HOST:-127.0.0.1}
  # The bucket from which a new cluster starts, and --drill or --force. See docs/recover/site.md.
  FROM_BUCKET: ${FROM_BUCKET:-}
  FROM_BUCKET_OPTIONS: ${FROM_BUCKET_OPTIONS:-}
  # Each node would otherwise size its caches for the whole machine.
  BK_directMemoryBudgetMb: "256"

x-node: &node
  image: ${BOOKKEEPER_IMAGE:-bookkeeper-ledger}
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 180s
  # The optional credentials for the cluster's bucket. See docs/operate/object-storage.md.
  env_file: [{path: bucket.env, required: false}]
  init: true
  read_only: true
  tmpfs: ["/tmp:mode=1777"]
  working_dir: /tmp
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  command:
    - sh
    - -ec
    - |
      bookkeeper prepare-container node1 node2 node3 --host "$$HOSTNAME" --shared /var/lib/bookkeeper-shared \
        $${FROM_BUCKET:+--from-bucket "$$FROM_BUCKET" $$FROM_BUCKET_OPTIONS}
      exec bookkeeper node --dir /var/lib/bookkeeper --join "$$BOOKKEEPER_JOIN" --bookies 1 --broker \
        --status-address 0.0.0.0:9180 \
        --set broker.listeners=SASL_SSL://:9092,NETWORK://:19092 \
        --set broker.advertised.listeners="SASL_SSL://$$KAFKA_HOST:$$KAFKA_PORT,NETWORK://$$HOSTNAME:19092" \
        --set broker.listener.security.protocol.map=SASL_SSL:SASL_SSL,NETWORK:SASL_SSL
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - |
        import http.client, ssl, sys
        tls = ssl.create_default_context(cafile="/var/lib/bookkeeper/certs/ca.crt")
        node = http.client.HTTPSConnection("127.0.0.1", 9180, context=tls)
        node.request("GET", "/ready")
        response = node.getresponse()
        sys.exit(0 if response.status == 200 else response.read().decode())
    interval: 15s
    start_period: 10m

services:
  node1:
    <<: *node
    hostname: node1
    environment: {<<: *environment, KAFKA_PORT: "9092"}
    ports: ["${KAFKA_BIND:-127.0.0.1}:9092:9092"]
    volumes: [node1:/var/lib/bookkeeper, shared:/var/lib/bookkeeper-shared]

  node2:
    <<: *node
    hostname: node2
    environment: {<<: *environment, KAFKA_PORT: "9093"}
    ports: ["${KAFKA_BIND:-127.0.0.1}:9093:9092"]
    volumes: [node2:/var/lib/bookkeeper, shared:/var/lib/bookkeeper-shared]

  node3:
    <<: *node
    hostname: node3
    environment: {<<: *environment, KAFKA_PORT: "9094"}
    ports: ["${KAFKA_BIND:-127.0.0.1}:9094:9092"]
    volumes: [node3:/var/lib/bookkeeper, shared:/var/lib/bookkeeper-shared]

  # Runs only if you name it. Copy it for further nodes.
  node4:
    <<: *node
    profiles: [node4]
    hostname: node4
    environment: {<<: *environment, KAFKA_PORT: "9095"}
    ports: ["${KAFKA_BIND:-127.0.0.1}:9095:9092"]
    volumes: [node4:/var/lib/bookkeeper, shared:/var/lib/bookkeeper-shared]

volumes: {node1: {}, node2: {}, node3: {}, node4: {}, shared: {}}
