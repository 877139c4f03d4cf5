#!/bin/sh
# Turns two emulated Debian 13 machines without KVM into GPU nodes with process isolation: one with
# `tow up --host`, and one with the `machines` module. A container has the member. Run it as root.
#
#   tests/system/rented/run.sh BINARIES [PACKAGES]
#
# Without PACKAGES, a directory of Debian packages, they are built from the binaries.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
checkout=${here%/tests/system/rented}
. "$checkout/tests/setup/assert.sh"
. "$checkout/tests/setup/machines.sh"
. "$checkout/tests/setup/emulated-machines.sh"
. "$checkout/tests/system/terraform/workspace.sh"
root=${TOWLINE_MACHINE_ROOT:-$checkout/target/install/machine}-trixie-kernel
kernel=$root.kernel.tar.zst
if [ "$1" != --offline ]; then
  tools=$("$checkout/tests/setup/terraform.sh")
  machines_root "$root" trixie
  emulated_disk "$root"
  [ -e "$kernel" ] || "$1/towline-node-agent" kernel pack "$kernel"
  dist=${2:-$root.dist}
  if [ $# = 1 ]; then
    rm -rf "$dist"
    "$checkout/packaging/debs.sh" "$1" "$dist" --compress-type gzip --fast
  fi
  exec "$checkout/tests/setup/offline.sh" unshare --mount "$0" --offline "$(realpath "$1")" "$(realpath "$dist")" "$tools"
fi
binaries=$2 dist=$3 tools=$4
work=$(mktemp -d "$root.XXXXXX")
# Sockets need short paths.
run=$(mktemp -d /tmp/rented.XXXXXX)

finish() {
  status=$?
  if [ "$status" != 0 ]; then
    tail -n 30 "$work/out" >&2 || true
    for machine in gpu1 gpu2; do ssh $machine journalctl --no-pager --lines=20 --unit="'towline-*'" >&2 || true; done
  fi
  for user in operator alice bob; do
    daemon=$(as $user --context none doctor 2>&1 | sed -n 's/.*daemon.*, pid \([0-9]*\),.*/\1/p')
    [ -z "$daemon" ] || kill "$daemon" || true
  done
  for socket in "$run"/operator/tow-*/*; do ssh -S "$socket" -O exit any 2>/dev/null || true; done
  emulated_finish "$status"
  machines_finish "$status"
  rm -rf "$work" "$run"
}
trap finish EXIT

# as USER ARGUMENT...: runs `tow` on that user's laptop, in a folder of theirs.
as() (
  export HOME="$work/$1" XDG_RUNTIME_DIR="$run/$1"
  unset XDG_CONFIG_HOME XDG_DATA_HOME XDG_CACHE_HOME XDG_STATE_HOME TOWLINE_CONTEXT TOWLINE_TOKEN SSH_AUTH_SOCK
  mkdir -p "$HOME/project" "$XDG_RUNTIME_DIR"
  cd "$HOME/project"
  # The scratch directory is inside this checkout, which would otherwise be the workspace folder.
  [ -e .git ] || git init --quiet
  shift
  exec "$binaries/tow" "$@"
)
up() { as operator up --packages "$work/packages" "$@" >"$work/out" 2>&1 </dev/null || fail "tow up $*"; }
says() { grep -qF -- "$1" "$work/out" || fail "the output lacks \`$1\`"; }
main_pids() { ssh "$1" systemctl show --property=MainPID --value towline-node-helper towline-node-agent | xargs; }
is_ready() { as operator node ls | grep -q "^$1 .*ready"; }

# ssh finds its configuration through the password database, so a wrapper names the test's own.
mkdir "$work/path" "$work/packages"
printf '#!/bin/sh\nexec %s -F "%s" "$@"\n' "$(command -v ssh)" "$work/ssh_config" >"$work/path/ssh"
chmod +x "$work/path/ssh"
PATH=$work/path:$PATH
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
cat >"$work/ssh_config" <<END
User root
IdentityFile $work/key
UserKnownHostsFile $work/known_hosts
StrictHostKeyChecking accept-new
ConnectTimeout 30
LogLevel ERROR
Host cp
  HostName 10.74.0.10
Host gpu1
  HostName 10.74.0.11
Host gpu2
  HostName 10.74.0.12
END
cp "$dist"/towline*.deb "$work/packages/"
cp "$kernel" "$work/packages/towline-kernel-test.tar.zst"

machines_network
emulated_boot gpu1 10.74.0.11 "$root"
emulated_boot gpu2 10.74.0.12 "$root"
machine_create cp "$root"
install -D -m 644 "$work/key.pub" "$work/cp/root/.ssh/authorized_keys"
machine_boot cp 10.74.0.10

step "a first machine has the member and the images"
eventually 120 ssh cp true
up --host cp
busybox_image "$work/image"
as operator image import "$work/image" busybox

step "one command sets up a machine whose image has the driver and a CDI spec"
eventually 600 ssh gpu1 true
ssh gpu1 'test ! -e /dev/kvm && grep -q ^13 /etc/debian_version && sh -s spec' <"$here/stand-ins.sh"
up --host gpu1 --isolation process --json
says '"isolation":"process"'
! grep -q warning "$work/out" || fail "a correct set-up has a warning"
equal "$(ssh gpu1 ps -o user= -C towline-node-agent | sort -u)" towline

step "repeating the command needs no flag, and restarts nothing"
before=$(main_pids gpu1)
up --host gpu1 --json
says '"isolation":"process"'
equal "$(main_pids gpu1)" "$before"

step "a node for microVMs is not converted"
! as operator up --packages "$work/packages" --host cp --isolation process >"$work/out" 2>&1 </dev/null || fail "it was converted"
says 'tow down --host cp --purge'

step "an ordinary user's sandbox opens its GPU, and no other device"
for user in alice bob; do
  as operator project create "team-$user"
  as operator token create --name $user --project "team-$user" | as $user login 10.74.0.10:7420 --user $user
  as $user image import "$work/image" busybox
  printf 'image = "busybox"\n' >"$work/$user/project/towline.toml"
  cat >"$work/$user/project/probe" <<'END'
set -eu
own=$(busybox ls /dev | busybox grep nvidia)
true <"/dev/$own"
nvidia-smi
busybox test -e /run/towline/gpu/lib/libcuda.so.1
# The sandbox's root cannot make a node of its own for a GPU or the machine's disk either.
for device in "c 7 1" "c 7 2" "b 254 0"; do
  if busybox mknod /dev/other $device 2>/dev/null && (true </dev/other) 2>/dev/null; then echo "opened $device"; fi
  busybox rm -f /dev/other
done
END
done
first=$(as alice run --gpus 1 -- sh probe </dev/null)
second=$(as alice run --name second --gpus 1 -- sh probe </dev/null)
equal "$(printf '%s\n' "$first" "$second" | sort | xargs)" "GPU 0 GPU 1"
as alice rm --force second

step "a second project does not get the machine's free GPU"
! as bob run --gpus 1 -- sh probe >"$work/out" 2>&1 </dev/null || fail "bob's sandbox ran on alice's machine"
cat "$work/out"

step "the module sets up a machine whose image has no CDI spec"
eventually 600 ssh gpu2 true
ssh gpu2 sh -s tool <"$here/stand-ins.sh"
ssh gpu2 install -D -m 644 /dev/stdin /usr/share/towline/towline-kernel.tar.zst <"$kernel"
terraform_workspace "$binaries/terraform-provider-towline"
mkdir "$work/terraform/cluster"
cat >"$work/terraform/cluster/main.tf" <<END
terraform {
  required_providers {
    towline = { source = "towline.local/towline/towline" }
  }
}
provider "towline" {
  endpoint = "10.74.0.10:7420"
  token    = "$(as operator token create --role operator --name terraform)"
}
ephemeral "towline_join_token" "gpu2" {
  name            = "gpu2"
  revoke_on_close = !terraform.applying
}
module "cluster" {
  source            = "../modules/machines"
  members           = { cp1 = { address = "10.74.0.10" } }
  nodes             = { gpu2 = { address = "10.74.0.12", pool = "process", isolation = "process" } }
  join_tokens       = { gpu2 = ephemeral.towline_join_token.gpu2.token }
  package_directory = "$dist"
  secrets           = { for role in ["member", "node", "operator"] : role => "shared-\${role}-secret" }
  ssh_private_key   = file("$work/key")
  ssh_host_keys     = { for host in ["10.74.0.10", "10.74.0.12"] : host => "$(cat "$root/etc/ssh/ssh_host_ecdsa_key.pub")" }
}
END
tofu cluster init
# The member exists already.
tofu cluster apply -auto-approve -target=module.cluster.terraform_data.process_setup
eventually 600 is_ready gpu2

step "the second project gets the other machine"
as bob run --gpus 1 -- sh probe </dev/null | grep -qx 'GPU [01]'
boot_id=/proc/sys/kernel/random/boot_id
equal "$(as alice run --gpus 1 -- cat $boot_id </dev/null)" "$(ssh gpu1 cat $boot_id)"
equal "$(as bob run --gpus 1 -- cat $boot_id </dev/null)" "$(ssh gpu2 cat $boot_id)"

step "neither machine has anything with which a node can enrol"
equal "$(ssh gpu1 ls /etc/towline | xargs)" "node-agent.toml node-helper.toml"
equal "$(ssh gpu2 ls /etc/towline | xargs)" "node-agent.toml node-helper.toml node.token"
equal "$(ssh gpu2 'grep -rl shared-node-secret /etc /root /tmp /var/log || true')" ""
equal "$(as operator token ls --json | grep -c '"node"' || true)" 0

step "the node and its GPUs return after a reboot"
ssh gpu2 systemctl reboot || true
wait "$(cat "$work/gpu2.qemu")"
emulated_boot gpu2 10.74.0.12 "$root"
has_gpu() { as bob run --gpus 1 -- sh probe </dev/null | grep -qx 'GPU [01]'; }
eventually 600 has_gpu

step "the chart's script writes the CDI spec of an erased machine, from a pod's namespaces"
as operator down --host gpu1 --purge --yes
ssh gpu1 test ! -e /etc/systemd/system/towline-gpus.service
ssh gpu1 'rm /etc/cdi/nvidia.yaml && sh -s tool' <"$here/stand-ins.sh"
tar --create --dereference --directory "$checkout/packaging/chart" find-gpus.sh setup.sh process.sh | ssh gpu1 tar --extract
ssh gpu1 unshare --mount --net --pid --fork sh -eus <<'END'
mkdir /host
mount --rbind / /host
mount -o remount,bind,ro /host
sh find-gpus.sh /host /run/pod.yaml "$(cat setup.sh process.sh)"
grep -q 'hostPath: /host/usr/local/bin/nvidia-smi' /run/pod.yaml
END

step "that machine becomes a cluster of its own"
up --host gpu1 --isolation process --name alone
says 'also has the control plane'
as operator image import "$work/image" busybox
as operator run --image busybox --gpus 1 -- nvidia-smi </dev/null | grep -qx 'GPU [01]'
echo "passed: rented machines"
