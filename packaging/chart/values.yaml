image:
  # The location of the images towline-control-plane and towline-node.
  repository: towline.local
  # The default is the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The Secrets that admit members, operators and nodes. Each key is a different random string of 32 to
# 256 characters. By default, the chart generates them. `helm template` and Argo CD need your own.
bootstrap:
  # It has the keys `member` and `operator`.
  membersSecret: ""
  # It has the key `node`. It is separate, because a machine can read all of a Secret that it mounts.
  nodesSecret: ""

clusterDomain: cluster.local

members:
  replicas: 3
  # The pods run no server, so that you can restore a backup in them.
  maintenance: false
  storage:
    size: 8Gi
    # The default is the cluster's default class.
    className: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # These three also apply to the drain controller and the relay.
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # Further keys of control-plane.toml, as TOML.
  config: ""
  env: []
  # Further Secrets, each mounted at /run/secrets/NAME.
  secrets: []

# The one address of all members. A nodePort of 0 lets Kubernetes choose.
service:
  type: NodePort
  port: 7420
  nodePort: 0
  annotations: {}
  # ClientIP or None. Builds of E2B templates need ClientIP if there are several members. It is the
  # default with `ingress.domain`, except for a new LoadBalancer, because AWS would refuse that.
  sessionAffinity: ""
  # These two apply to a LoadBalancer.
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# The web console and the HTTP API, on the same Service. Set `url` to enable them.
console:
  url: ""
  tlsSecret: ""
  port: 8443
  nodePort: 0

# Previews and the E2B API, on the same Service. Set `domain` to enable them, with `:PORT` unless
# clients use port 443. The certificate is for *.DOMAIN.
ingress:
  domain: ""
  tlsSecret: ""
  port: 443
  nodePort: 0

# An S3-compatible bucket for checkpoints and backups. Set `url` to enable it, with `secret` or `identity`.
bucket:
  url: ""
  region: us-east-1
  prefix: ""
  # A Secret whose key `credentials.toml` has `access_key_id` and `secret_access_key`.
  secret: ""
  # `aws` or `google`. Members and nodes then run as the service account RELEASE-bucket, and get
  # credentials from the cloud.
  identity: ""
  # The annotations that link that service account to a role.
  serviceAccountAnnotations: {}
  # Turn this off for a store that refuses S3's checksum header.
  checksums: true

# Backups into the bucket. Set `keySecret` to enable them: a Secret whose key `key` encrypts them.
backups:
  keySecret: ""
  interval: 1h
  keep: 24

# A relay, for clients that cannot reach the machines. Set `address` to enable it: the HOST:PORT at
# which clients and nodes reach its Service.
relay:
  address: ""
  type: LoadBalancer
  port: 7443
  nodePort: 0
  annotations: {}
  loadBalancerClass: ""
  loadBalancerSourceRanges: []

# One DaemonSet for each entry, whose keys replace those of `nodeDefaults`. No machine may match two
# entries. Set `default: null` to remove that one.
nodePools:
  default: {}

nodeDefaults:
  nodeSelector: {}
  affinity: {}
  tolerations: []
  priorityClassName: ""
  # Sandboxes count towards these. A node offers 90% of the memory limit, or else of the machine's memory.
  resources:
    requests: {cpu: 100m, memory: 512Mi}
  # A node in a pool runs only the sandboxes that request that pool.
  pool: ""
  # The labels by which sandboxes select nodes.
  labels: {}
  # The PCI addresses of GPUs to pass to microVMs, with all other functions of their IOMMU groups.
  gpus: []
  # `process` is for GPU machines without KVM: sandboxes share the machine's kernel and its GPUs' driver.
  # It needs `tokenSecret`, and a `pool` that has the same isolation.
  isolation: vm
  # With `isolation: process`, a Debian or Ubuntu machine without a CDI spec gets NVIDIA's driver and one.
  # Turn this off if something else installs them, such as NVIDIA's GPU Operator.
  installDriver: true
  # A Secret whose key `node` is a join token, which these nodes get in place of the node secret.
  tokenSecret: ""
  # Allows `--isolation process` beside microVMs, for trusted users. The node agent then runs as root.
  processIsolation: false
  # A static binary of Cloud Hypervisor. Without one, nodes use QEMU.
  cloudHypervisor:
    url: ""
    sha256: ""
  # The machine's directory for disks and images. The chart appends NAMESPACE/RELEASE. Nodes keep 20% of
  # its file system free for the kubelet, unless `config` has a table [gc].
  hostPath: /var/lib/towline-kubernetes
  # The machine's UDP and TCP port for clients.
  hostPort: 7443
  # The time that a pod has to hibernate its sandboxes.
  suspendSeconds: 600
  # The time that `kubectl drain` waits for sandboxes. After half of it, those that cannot move are stopped.
  drainSeconds: 1200
  # Further keys of node-agent.toml, as TOML. Nodes need KVM unless this has `accel = "auto"`, which
  # allows emulation, or the pool has `isolation: process`. Neither is a security boundary.
  config: ""
  env: []
  secrets: []

# A PodMonitor and Towline's alerts, for the Prometheus operator.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects both.
  labels: {}
