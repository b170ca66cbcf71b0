# Required: the image that you built from deploy/Dockerfile and pushed.
image: ""
imagePullSecrets: []

# Pods, at least 3. Retire a pod before you remove it: see docs/deployments/helm-resize.md.
replicas: 3
# Bookies in each pod. Each uses about one core and 1 GiB. You can raise this number later, but not lower it.
bookies: 1
# Whether each pod runs a broker for Kafka clients.
broker: true

# More settings, by the names in docs/settings.md. Those of the broker start with "broker.". $(POD) is the pod's name,
# and $(HOST) its full DNS name.
settings: {}
# More options of `bookkeeper node`, such as ["--backup-interval=60"].
options: []

# Each pod's volume, for its bookies, its etcd member and its backups. An upgrade alone cannot change it: see
# docs/deployments/helm-resize.md.
storage: {size: 100Gi, className: ""}

# The pods' access to a bucket, which `bookkeeper tier enable URL` then names. See docs/operate/object-storage.md.
bucket:
  # An existing Secret whose keys become variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""
  # The URL of a store other than Amazon's, such as https://s3.example.com.
  endpoint: ""
  region: ""
# Starts a new cluster from the bucket of a lost one. It has no effect once the cluster exists. See docs/recover/site.md.
fromBucket:
  url: ""
  # Only read the bucket, and leave it to its cluster.
  drill: false
  # Go on even if the bucket's cluster still runs, or the recovery point is incomplete.
  force: false
# For a role instead of keys, such as {eks.amazonaws.com/role-arn: "arn:aws:iam::111122223333:role/bookkeeper"}.
serviceAccount:
  annotations: {}

# For a whole pod. The bookies' caches follow the memory limit.
resources:
  requests: {cpu: "2", memory: 4Gi}
  limits: {memory: 4Gi}

# No two pods share a value of this node label. Leave it empty only for tests on a single node.
topologyKey: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podAnnotations: {}
# Part of each pod's address, so it is fixed at installation.
clusterDomain: cluster.local

# Pods mount their volumes, but start no server. For docs/deployments/helm-recover.md.
stopped: false
