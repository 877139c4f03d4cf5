#!/bin/sh
# Sets up a cluster from the Debian packages on fresh machines, as docs/guides/set-up-a-cluster.md
# describes. Two ordinary users then work on it from a laptop. Run it as root.
#
#   tests/system/install/fleet.sh DIST
set -eu
checkout=$(cd "$(dirname "$0")/../../.." && pwd)
. "$checkout/tests/setup/assert.sh"
. "$checkout/tests/setup/machines.sh"
root=$checkout/target/install/machine-git
if [ "$1" != --offline ]; then
  machine_packages=$machine_packages,git
  machines_root "$root"
  exec "$checkout/tests/setup/offline.sh" unshare --mount "$0" --offline "$1"
fi
dist=$2
work=$(mktemp -d "$root.XXXXXX")
trap 'machines_finish $?; rm -rf "$work"' EXIT

run() { on "$1" sh -ec "$2"; }
as_user() { on laptop su --login "$1" --command "set -e; $2" </dev/null; }

# guide_file NAME: prints the configuration file that the guide shows.
guide_file() { sed -n "\\|^# /etc/towline/$1\$|,/^\`\`\`/p" "$checkout/docs/guides/set-up-a-cluster.md" | sed '$d'; }

hosts='10.74.0.2 cp1.corp.example
10.74.0.3 node1.corp.example
10.74.0.4 node2.corp.example
10.74.0.5 laptop.corp.example'
machines_network
for name in cp1 node1 node2 laptop; do
  machine_create "$name" "$root"
  { echo "127.0.0.1 localhost"; echo "$hosts"; } >"$work/$name/etc/hosts"
  mkdir "$work/$name/opt/dist"
  cp "$dist"/*.deb "$dist"/towline-kernel-*.tar.zst "$work/$name/opt/dist/"
  machine_boot "$name" "$(echo "$hosts" | sed -n "s/ $name\\..*//p")"
done

step "the operator starts the control plane"
run cp1 'apt-get install -y -qq /opt/dist/towline_*.deb /opt/dist/towline-control-plane_*.deb >/dev/null'
guide_file control-plane.toml >"$work/cp1/etc/towline/control-plane.toml"
run cp1 'systemctl enable --now towline-control-plane'
eventually 60 on cp1 curl --fail --silent http://127.0.0.1:7421/readyz
run cp1 'cd; tow token create --admin-socket /var/lib/towline/member/admin.sock --role operator >ops.token
  tow login cp1.corp.example:7420 --token-file ops.token'

step "the operator adds two nodes"
for node in node1 node2; do
  run "$node" 'apt-get install -y -qq /opt/dist/towline-node_*.deb >/dev/null; cp /opt/dist/towline-kernel-* /usr/share/towline/'
  on cp1 tow token create --role node --name "$node" >"$work/$node/root/node.token"
  guide_file node-agent.toml | sed "s/node1/$node/" >"$work/$node/etc/towline/node-agent.toml"
  run "$node" 'install -m 600 -o towline /root/node.token /etc/towline/node.token
    systemctl enable --now towline-node-helper towline-node-agent'
  eventually 180 run cp1 "tow node ls | grep -q '^$node .*ready'"
done

step "two users install the client and log in"
if [ -e "$dist/install.sh" ]; then
  cp "$dist/install.sh" "$dist"/tow-*-x86_64-linux.tar.gz "$work/laptop/opt/dist/"
else
  run laptop 'apt-get install -y -qq /opt/dist/towline_*.deb >/dev/null'
fi
for user in first second; do
  run laptop "useradd --create-home $user"
  [ ! -e "$dist/install.sh" ] || as_user "$user" 'sh /opt/dist/install.sh --client-only'
  on cp1 tow token create --name "$user" --project "$user" >"$work/laptop/home/$user/me.token"
  as_user "$user" 'tow login cp1.corp.example:7420 --token-file me.token'
done

step "a commit in a sandbox comes back to the laptop"
as_user first 'git config --global user.name First; git config --global user.email first@corp.example
  git init --quiet project; cd project; echo one >file; git add file; git commit --quiet --message one
  tow run --name kept --image local --cpus 1 --memory 512m --disk 1g -- sh -c "echo two >file && git commit --quiet --all --message two"'
equal "$(as_user first 'cd project; git fsck --no-dangling; git status --short; git log --format=%s | xargs')" "two one"

step "the result of a temporary sandbox comes back"
as_user first 'mkdir temporary; cd temporary; tow run --rm --image local --cpus 1 --memory 512m --disk 1g -- sh -c "id -un >user"'
equal "$(as_user first 'cat temporary/user; tow ls --names' | xargs)" "first kept"

step "the second user cannot reach the first one's sandbox"
visible=$(as_user second 'tow ls --names')
equal "$visible" ""
! as_user second 'tow exec kept -- true' || fail "the second user ran a command in the first one's sandbox"

step "the sandbox sleeps, and wakes with its memory"
equal "$(as_user first 'cd project; tow run -- sh -c "echo memory >/dev/shm/mark"; tow sleep kept >&2; tow run -- cat /dev/shm/mark')" memory
echo "passed: fleet"
