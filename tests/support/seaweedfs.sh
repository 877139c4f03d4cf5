#!/bin/sh
# Runs SeaweedFS with its data in a folder until standard input is closed. It prints the URL of a
# bucket once that works, and then closes standard output. The access keys are `writer` and `reader`,
# and their secrets are those names with `-secret`.
#
#   tests/support/seaweedfs.sh FOLDER
#
# The server takes eight fixed ports, so run this in a network namespace of its own.
set -eu
weed=$("$(dirname "$0")/../setup/seaweedfs.sh")
mkdir -p "$1/seaweedfs"
cd "$1/seaweedfs"
cat >keys.json <<END
{"identities": [
  {"name": "writer", "credentials": [{"accessKey": "writer", "secretKey": "writer-secret"}], "actions": ["Admin", "Read", "List", "Write"]},
  {"name": "reader", "credentials": [{"accessKey": "reader", "secretKey": "reader-secret"}], "actions": ["Read", "List"]}
]}
END
"$weed" server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256 \
  -volume.max=64 -volume.minFreeSpace=0 -s3 -s3.config=keys.json -s3.port.iceberg=0 </dev/null >weed.log 2>&1 &
server=$!
trap 'kill -KILL "$server"' EXIT

url=http://127.0.0.1:8333/checkpoints
put() {
  curl --silent --fail --noproxy '*' --max-time 20 --output /dev/null --request PUT --user writer:writer-secret \
    --aws-sigv4 aws:amz:us-east-1:s3 --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
}
attempts=0
until put "$url" || true; put --data ready "$url/ready"; do
  attempts=$((attempts + 1))
  [ "$attempts" -lt 240 ] || { tail weed.log >&2; echo "error: SeaweedFS did not start" >&2; exit 1; }
  sleep 0.5
done
# A new server accepts its first write, and then stalls for about 15 seconds while it adds volumes.
for _ in 1 2 3; do
  sleep 0.2
  put --retry 2 --data ready "$url/ready"
done
echo "$url"
exec >&-
cat >/dev/null
