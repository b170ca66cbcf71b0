# Required: the image that you built from deploy/Dockerfile and pushed.
image: ""
# Required, such as zk+hierarchical://zookeeper:2181/ledgers or etcd://etcd:2379/ledgers.
# The chart runs no store. With its defaults etcd keeps every old version and fills up, so start it with:
#   --auto-compaction-retention 5m --quota-backend-bytes 8589934592 --snapshot-count 10000
metadataServiceUri: ""
# Required: an existing Secret, mounted at /etc/bookkeeper-secrets. It needs the keys admin.token and read-only.token
# for the HTTP API, and can also hold key stores and JAAS files.
secretName: ""

# Pods with bookies: one more than the largest ensemble. Change it with deploy/helm/scale.py, which empties the pods that
# it removes.
replicas: 4
# Bookies in each pod, one for each core that it may use. You can raise this number later, but not lower it.
instances: 1
# No two pods share a value of this node label, and each pod's machineId is its node's name. Leave it empty only for
# tests on a single node.
topologyKey: kubernetes.io/hostname
clusterDomain: cluster.local
# A node label, such as topology.kubernetes.io/zone, whose value becomes a pod's rack. Creates a ClusterRole.
rackLabel: ""

# More settings, by the names in docs/settings.md. Required: either authentication, such as
# `certsDir: /etc/bookkeeper-secrets` with ca.crt, tls.crt and tls.key in the Secret, or `allowUnauthenticatedAccess: true`,
# with which every pod that reaches a bookie or broker can read and delete all data.
settings: {}

# Only the pods of the release's namespace, and these further peers of a NetworkPolicy, reach the bookies and brokers.
# The HTTP ports, which need a token, stay reachable for Prometheus. This needs a network plug-in that enforces policies.
networkPolicy:
  enabled: true
  from: []

# The volumes of each pod, which its bookies share. They are fixed at installation: an upgrade alone cannot change them.
# To enlarge them, follow docs/deployments/kubernetes-resize.md.
storage:
  journal: {size: 20Gi, className: ""}
  ledgers: {size: 100Gi, className: ""}

# The bookies' access to a bucket, which `bookkeeper tier enable URL` then names. See docs/operate/object-storage.md.
bucket:
  # An existing Secret whose keys become variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""
  # The URL of a store other than Amazon's, such as https://s3.example.com.
  endpoint: ""
  region: ""
# For a role instead of keys, such as {eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/bookkeeper"}.
serviceAccount:
  annotations: {}

# For each bookie, so a pod requests this `instances` times. A bookie uses about one core. Its caches follow the memory limit.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 2Gi}

# `bookkeeper stream maintain` applies retention policies. Each namespace gets a container, and is created if necessary.
# Use an empty list if you have no streams.
maintenance:
  namespaces: [/streams]
  intervalSeconds: 60
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}

# Rotating backups of the metadata, without which the bookies' data is useless. They get a pod and a volume of their own.
# Without that pod, three of the bookies keep them on their ledger volumes.
backup:
  enabled: true
  intervalSeconds: 300
  storage: {size: 10Gi, className: ""}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}

# Brokers for Kafka clients. They keep no data, and use the client settings among those above.
broker:
  replicas: 0
  namespace: /streams
  # By the names in docs/settings.md. Set `listeners` to one with authentication on this port, such as SASL_SSL://:9092.
  # The default has none, and so needs allowUnauthenticatedAccess, here or in the settings above.
  # $(POD) is the pod's name. Key stores and the users file go into the Secret.
  port: 9092
  settings: {}
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 1Gi}
