#!/bin/sh
# Checks what the chart renders for the values that a managed Kubernetes needs. It starts no cluster.
set -eu
cd "$(dirname "$0")/../../.."
manifests=$(mktemp)
trap 'rm -f "$manifests"' EXIT

render() {
  flags=$*
  tests/setup/linter.sh helm template towline packaging/chart "$@" >"$manifests"
}

# count NUMBER TEXT: checks how many lines of the manifests have the text.
count() {
  actual=$(grep -cF -- "$2" "$manifests" || true)
  [ "$actual" = "$1" ] && return
  echo "error: with '$flags', $actual lines have '$2' instead of $1" >&2
  exit 1
}

echo "a load balancer has session affinity only on request"
ingress=ingress.domain=sandboxes.test,ingress.tlsSecret=certificate
render --set $ingress
count 1 'sessionAffinity: ClientIP'
render --set $ingress,service.type=LoadBalancer
count 0 'sessionAffinity: ClientIP'
render --set $ingress,service.type=LoadBalancer,service.sessionAffinity=ClientIP
count 1 'sessionAffinity: ClientIP'

echo "each load balancer has its own class and source ranges"
render --set 'service.type=LoadBalancer,service.loadBalancerClass=a,service.loadBalancerSourceRanges={192.0.2.0/24}' \
  --set relay.address=relay.test:7443,relay.loadBalancerClass=b
count 1 'loadBalancerClass: "a"'
count 1 'loadBalancerClass: "b"'
count 1 'loadBalancerSourceRanges: ["192.0.2.0/24"]'

echo "nodes stay clear of the kubelet's eviction, unless they have marks of their own"
render --set 'nodeDefaults.config=# gc.collect_below = "5%"'
count 3 TOWLINE_NODE_AGENT__GC__
count 1 '20%'
render --set 'nodeDefaults.config=gc.collect_below = "5%"'
count 0 TOWLINE_NODE_AGENT__GC__

echo "members and nodes get a service account only for a bucket with an identity"
bucket=bucket.url=https://storage.test/towline,backups.keySecret=key
render --set $bucket,bucket.secret=keys
count 0 towline-bucket
count 2 BUCKET__CREDENTIALS_FILE
count 0 BUCKET__CHECKSUMS
render --set $bucket,bucket.identity=aws,bucket.serviceAccountAnnotations.role=towline,bucket.checksums=false
count 2 'serviceAccountName: towline-bucket'
count 1 'annotations: {"role":"towline"}'
count 2 BUCKET__IDENTITY
count 0 BUCKET__CREDENTIALS_FILE
count 2 BUCKET__CHECKSUMS

echo "nodes with process isolation get neither the node secret nor the bucket"
process=nodeDefaults.isolation=process,nodeDefaults.pool=gpu,nodeDefaults.tokenSecret=join
render --set $bucket,bucket.secret=keys,$process
count 1 'secretName: "join"'
count 0 CHECKPOINTS__BUCKET__CREDENTIALS_FILE
count 1 'secretName: "keys"'
count 0 TOWLINE_NODE_AGENT__ACCEL
count 1 TOWLINE_NODE_AGENT__GPUS__CDI
count 1 'prepare_gpus() {'
render --set $process,nodeDefaults.installDriver=false
count 0 'prepare_gpus() {'
render --set $bucket,bucket.identity=aws,$process
count 1 'serviceAccountName: towline-bucket'
if render --set nodeDefaults.isolation=process,nodeDefaults.pool=gpu 2>/dev/null; then
  echo "error: a pool with process isolation renders without a tokenSecret" >&2
  exit 1
fi

echo "a pod finds the driver's files under the machine's root"
root=$(mktemp -d)
trap 'rm -rf "$manifests" "$root"' EXIT
packaging/chart/find-gpus.sh "$root" "$manifests"
count 1 'devices: []'
mkdir -p "$root/etc/cdi"
printf '%s\n' '- hostPath: /usr/bin/nvidia-smi' '- {"hostPath":"/a","containerPath":"/a"}' >"$root/etc/cdi/nvidia.yaml"
packaging/chart/find-gpus.sh "$root" "$manifests"
count 1 "hostPath: $root/usr/bin/nvidia-smi"
count 1 "{\"hostPath\":\"$root/a\",\"containerPath\":\"/a\"}"
