# The chart's optional parts together: the relay, the console, the bucket, backups, the download of a VMM
# and process isolation.
values=$here/all-features.yaml
member() { kubectl exec towline-member-0 -- towline-control-plane --config /etc/towline/control-plane.toml "$@"; }
newest_backup() { member list-backups | grep -Eo '[0-9]{8}T[0-9]{6}Z-[0-9a-f]+' | tail -n 1 | grep .; }
add_members_volumes() { for number in 0 1 2; do add_volume 1 towline-member-$number; done; }

step "the bucket and the download start"
sleep infinity | tests/support/seaweedfs.sh "$work" >"$work/bucket" &
daemon socat TCP-LISTEN:9000,bind=192.0.2.1,fork TCP:127.0.0.1:8333
install -D /dev/null "$work/downloads/vmm"
daemon /usr/bin/python3 -m http.server --bind 192.0.2.1 --directory "$work/downloads" 8000
start_machine 1
eventually 120 test -s "$work/bucket"
kubectl create secret generic storage --from-literal key="$(openssl rand -hex 32)" --from-literal credentials.toml='
access_key_id = "writer"
secret_access_key = "writer-secret"'

step "the chart installs"
add_members_volumes
add_volume 1 towline-relay-0
deploy 1 --values "$values"
log_in
curl --silent --fail --cacert "$work/ca.crt" https://console.test:30444/ | grep -qi towline
kubectl exec daemonset/towline-node-default --container node -- test -x /var/lib/towline/bin/cloud-hypervisor

step "a process sandbox runs behind the relay, and its checkpoint reaches the bucket"
tow image import "$work/image" base
tow run --detach --restart --name box --isolation process --node-label disk=fast -- \
  sh -c 'trap "echo stopped >>/history; exit" TERM; echo started >>/history; sleep 1d & wait'
tow checkpoint box --name first
equal "$(tow checkpoint ls --json | field 'row["in_bucket"]')" True

step "the sandbox outlives a crash of the node agent"
kill -KILL "$(pgrep --parent "$(pgrep --full 'towline-node-agent .* supervise')" towline-node-ag)"
equal "$(inside box 'xargs </history')" started

step "all members' volumes are lost, and the guide restores them"
eventually 60 newest_backup
helm uninstall towline --wait
kubectl wait --for delete pods --all --timeout 3m
kubectl delete pvc --selector app.kubernetes.io/instance=towline,app.kubernetes.io/component=member
kubectl delete pv towline-member-0 towline-member-1 towline-member-2
rm -r "$work"/volumes/towline-member-*
add_members_volumes
helm install towline packaging/chart --values "$values" --set members.maintenance=true >/dev/null
kubectl rollout status statefulset/towline-member --timeout 3m
member restore "$(newest_backup)"
member recover --others-are-gone
helm upgrade towline packaging/chart --values "$values" >/dev/null
kubectl delete pods --selector app.kubernetes.io/instance=towline,app.kubernetes.io/component=member
deploy 1 --values "$values"

step "the sandbox was stopped cleanly, and has started again by itself"
eventually 120 inside box 'test "$(xargs </history)" = "started stopped started"'
step "passed"
