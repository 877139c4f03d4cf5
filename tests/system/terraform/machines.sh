#!/bin/sh
# Boots real clusters from the modules' output, on Debian machines in containers. Run it as root.
#
#   tests/system/terraform/machines.sh BINARIES
set -eu
checkout=$(cd "$(dirname "$0")/../../.." && pwd)
. "$checkout/tests/setup/assert.sh"
. "$checkout/tests/setup/machines.sh"
. "$checkout/tests/system/terraform/workspace.sh"
root=${TOWLINE_MACHINE_ROOT:-$checkout/target/install/machine}
dist=$root.dist kernel=$root.kernel.tar.zst
if [ "$1" != --offline ]; then
  tools=$("$checkout/tests/setup/terraform.sh")
  machines_root "$root"
  rm -rf "$dist"
  "$checkout/packaging/debs.sh" "$1" "$dist" --compress-type gzip --fast
  [ -e "$kernel" ] || "$1/towline-node-agent" kernel pack "$kernel"
  exec "$checkout/tests/setup/offline.sh" unshare --mount "$0" --offline "$(realpath "$1")" "$tools"
fi
binaries=$2 tools=$3
PATH=$binaries:$PATH
work=$(mktemp -d "$root.XXXXXX")
agent= server=
finish() {
  status=$?
  daemon=$(tow doctor 2>&1 | sed -n 's/.*daemon.*, pid \([0-9]*\),.*/\1/p')
  for pid in $agent $server $daemon; do kill "$pid" || true; done
  machines_finish "$status"
  rm -rf "$work"
}
trap finish EXIT
terraform_workspace "$binaries/terraform-provider-towline"
machines_network
busybox_image "$work/image"
mkdir "$work/project" "$work/secrets"
# The scratch directory is inside this checkout, which would otherwise be the workspace folder.
git init --quiet "$work/project"
for role in member node operator; do head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' >"$work/secrets/$role"; done

# The machines cannot download a guest kernel.
add_kernel() { install -D -m 644 "$kernel" "$work/$1/usr/share/towline/towline-kernel.tar.zst"; }

# A stand-in for Cloud Hypervisor. It boots nothing, so the node falls back to QEMU.
mkdir "$work/files"
write_vmm() { printf '#!/bin/sh\n[ "$1" = --version ] && echo cloud-hypervisor v%s\n' "$1" >"$work/files/vmm"; }
write_vmm 53.0

# has_vmm MACHINE VERSION: checks that the node agent finds the stand-in, and that the helper runs and lists it.
has_vmm() {
  on "$1" runuser -u towline -- towline-node-agent --config /etc/towline/node-agent.toml doctor >"$work/doctor" 2>&1 || true
  grep -q "v$2" "$work/doctor" || fail "the node agent does not find the VMM: $(cat "$work/doctor")"
  equal "$(grep ^programs "$work/$1/etc/towline/node-helper.toml")" 'programs = ["/usr/local/bin/cloud-hypervisor", "/usr/bin/qemu-system-x86_64"]'
  on "$1" systemctl is-active --quiet towline-node-helper
}

# Logs in at the given members, waits for the node, and runs a command in a VM.
use_cluster() {
  eventually 180 tow login "$@" --token-file "$work/secrets/operator"
  eventually 180 sh -c 'tow node ls | grep -q "^node1 .*ready"'
  ! tow pool ls | grep -q '^cpu ' || tow pool create cpu --max 1 --default
  tow image import "$work/image" busybox
  echo "$1" >"$work/project/in"
  (cd "$work/project" && tow run --rm --image busybox --memory 256m --disk 1g -- sh -c 'cat in >out')
  equal "$(cat "$work/project/out")" "$1"
}

step "cloud-init from the core module starts three members and a node"
mkdir "$work/terraform/cluster"
cat >"$work/terraform/cluster/main.tf" <<END
module "packages" {
  source    = "../modules/packages"
  directory = "$dist"
  with_client = true
  cloud_hypervisor = { url = "http://127.0.0.1:8000/vmm", sha256 = "$(sha256sum <"$work/files/vmm" | cut -c 1-64)" }
}
module "core" {
  source          = "../modules/core"
  members         = { for i in [1, 2, 3] : "cp\${i}" => { address = "10.74.0.1\${i}", extra_config = local.http } }
  node_groups     = { any = { name_command = ["hostname"], address_command = ["echo", "10.74.0.20"], pool = "cpu", labels = { zone = "a" }, extra_config = "accel = 'auto'" } }
  secret_commands = { for role in ["member", "node", "operator"] : role => ["cat", "/opt/\${role}"] }
  packages        = local.packages
  client_package  = local.packages.client
  cloud_hypervisor = module.packages.cloud_hypervisor_download
  member_files     = { for file in ["http.pem", "http.key"] : file => ["cat", "/opt/\${file}"] }
  autoscale_script = <<-SH
    #!/bin/sh
    cd /var/lib/towline/member
    [ -s token ] || tow token create --admin-socket /var/lib/towline/member/admin.sock --role node --name i-1 --ttl 3600s >token
    echo "\$TOWLINE_NODES/\$TOWLINE_UNRESPONSIVE_NODES" >hook
  SH
}
locals {
  packages = { for key, file in module.packages.files : key => { command = ["cat", "/opt/\${basename(file.path)}"], sha256 = file.sha256 } }
  http = <<-TOML
    [http]
    listen = "0.0.0.0:8443"
    url = "https://10.74.0.11:8443"
    cert_file = "/etc/towline/member/http.pem"
    key_file = "/etc/towline/member/http.key"
  TOML
}
output "cp1" { value = module.core.members.cp1.cloud_init }
output "cp2" { value = module.core.members.cp2.cloud_init }
output "cp3" { value = module.core.members.cp3.cloud_init }
output "node1" { value = module.core.node_groups.any.cloud_init }
END
tofu cluster init
tofu cluster apply -auto-approve

# cloud_machine NAME ADDRESS FILE...: boots a machine with its user data, and with files in /opt.
cloud_machine() {
  name=$1 address=$2 seed=$work/$1/var/lib/cloud/seed/nocloud
  shift 2
  machine_create "$name" "$root"
  cp "$@" "$work/$name/opt/"
  [ "$name" != node1 ] || add_kernel "$name"
  mkdir -p "$seed"
  output cluster "$name" >"$seed/user-data"
  printf 'instance-id: %s\nlocal-hostname: %s\n' "$name" "$name" >"$seed/meta-data"
  rm "$work/$name/etc/cloud/cloud-init.disabled"
  machine_boot "$name" "$address"
}
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=cp1 -addext subjectAltName=IP:10.74.0.11 \
  -addext basicConstraints=CA:FALSE -keyout "$work/secrets/http.key" -out "$work/secrets/http.pem" 2>/dev/null
cloud_machine node1 10.74.0.20 "$work/secrets/node" "$dist"/towline-node_*.deb
nsenter --net="$work/node1.net" "$root/bin/busybox" httpd -f -p 127.0.0.1:8000 -h "$work/files" &
server=$!
for i in 3 1 2; do cloud_machine "cp$i" "10.74.0.1$i" "$work"/secrets/* "$dist"/towline-control-plane_*.deb "$dist"/towline_*.deb; done
use_cluster 10.74.0.11:7420 10.74.0.12:7420 10.74.0.13:7420 --name three
equal "$(tow member ls | grep -cE '^cp[123] .*(leader|voter|follower)')" 3
for name in cp1 node1; do
  on "$name" cloud-init schema --config-file /var/lib/cloud/seed/nocloud/user-data
  equal "$(on "$name" sh -c 'systemd-analyze verify --man=no /usr/lib/systemd/system/towline-*.service 2>&1')" ""
done
has_vmm node1 53.0
token=$(tow console --print-token)
curl -fsS --noproxy '*' --cacert "$work/secrets/http.pem" -H "Authorization: Bearer $token" https://10.74.0.11:8443/api/v1/nodes | grep -q node1
hook_got() { grep -qx "$1" "$work"/cp?/var/lib/towline/member/hook; }
eventually 60 hook_got node1/

# The clouds' hooks create the token of a machine with process isolation in the same way.
eventually 60 sh -c "grep -q '^tow1\.' '$work'/cp?/var/lib/towline/member/token"
tow token ls | grep -q 'node .*i-1'

step "the setup script restarts nothing for the same VMM, and installs none with another digest"
pids() { on "$1" systemctl show --property=MainPID --value towline-node-agent towline-node-helper; }
before=$(pids node1)
write_vmm 54.0
on node1 /usr/local/sbin/towline-setup
equal "$(pids node1)" "$before"
on node1 mv /usr/local/bin/cloud-hypervisor /opt/
! on node1 /usr/local/sbin/towline-setup 2>"$work/error" || fail "a file with another digest was accepted"
grep -q 'does not have the SHA-256 digest' "$work/error"
on node1 test ! -e /usr/local/bin/cloud-hypervisor
on node1 mv /opt/cloud-hypervisor /usr/local/bin/
kill "$server"
server=

step "a node drains when it shuts down, and returns after a reboot"
(cd "$work/project" && tow run --name kept --image busybox --memory 256m --disk 1g -- sh -c 'echo data >/kept')
machine_halt node1
tow ls | grep -q '^kept  *stopped' || fail "the sandbox was not stopped: $(tow ls)"
eventually 60 hook_got node1/node1
machine_boot node1 10.74.0.20
eventually 120 tow start kept
equal "$(tow exec kept -- cat /kept </dev/null)" data
tow rm --force kept
for name in node1 cp1 cp2 cp3; do machine_halt "$name"; done

step "the one-machine example sets up a machine over SSH"
machine_create host "$root"
add_kernel host
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
install -D -m 600 "$work/key.pub" "$work/host/root/.ssh/authorized_keys"
eval "$(ssh-agent -s)" >/dev/null
agent=$SSH_AGENT_PID
ssh-add -q "$work/key"
machine_boot host 10.74.0.30
secret() { echo "$1 = \"$(cat "$work/secrets/$1")\""; }
export TF_VAR_address=10.74.0.30 TF_VAR_package_directory="$dist" TF_VAR_allow_emulation=true
TF_VAR_ssh_host_key=$(cat "$work/host/etc/ssh/ssh_host_ecdsa_key.pub")
TF_VAR_secrets="{ $(secret member), $(secret node), $(secret operator) }"
export TF_VAR_ssh_host_key TF_VAR_secrets
tofu examples/one-machine init
tofu examples/one-machine apply -auto-approve
for role in member node operator; do
  ! grep -rlf "$work/secrets/$role" "$work/terraform/examples" "$work/tofu.log" "$work/host/root" || fail "the $role secret leaked"
done
tofu examples/one-machine plan -detailed-exitcode
use_cluster 10.74.0.30:7420 --name one
tow project ls | grep -q '^team '

step "a running node gets Cloud Hypervisor from a file"
before=$(pids host)
tofu examples/one-machine apply -auto-approve -var "cloud_hypervisor={ file = \"$work/files/vmm\" }"
has_vmm host 54.0
for pid in $before; do ! pids host | grep -qx "$pid" || fail "process $pid was not restarted"; done
(cd "$work/project" && eventually 180 tow run --rm --image busybox --memory 256m --disk 1g -- true)
echo "passed: clusters on machines"
