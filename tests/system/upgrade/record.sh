#!/bin/sh
# Records the data that a release stores, for tests/end-to-end/tests/it/released.rs to open:
#
#   tests/system/upgrade/record.sh BIN_DIR COMMIT LOOP_DEVICE
#
# Needs root, a static busybox, faketime, git, umoci and zstd. Record each release once and never change its archive.
# The keys in the archive belong to this throwaway cluster.
set -eu
bin=$(realpath "$1")
out=$(realpath "$(dirname "$0")")/$2.tar.zst
# The data names this path, and sandboxes identify their folder by device and inode, so the test uses the
# same path and the same loop device. Each release has its own, such as /dev/loop201.
root=/tmp/towline-$2
device=$3

mkdir "$root"
cd "$root"
mkdir -m 700 run home data config state cache work work/project config/towline
ln -s "${XDG_CACHE_HOME:-$HOME/.cache}/towline/kernels" cache/kernels
export HOME="$root/home" XDG_RUNTIME_DIR="$root/run" XDG_DATA_HOME="$root/data"
export XDG_CONFIG_HOME="$root/config" XDG_STATE_HOME="$root/state" TOWLINE_CACHE="$root/cache"
export TOWLINE_ISOLATION_PROCESS=1 TOWLINE_WARM=off TOWLINE_ACCEL=tcg
# With the clock set back, all leaf certificates have expired when the archive is first tested, so the
# test takes the same path on any later day.
LD_PRELOAD=$(faketime -m now printenv LD_PRELOAD)
export LD_PRELOAD FAKETIME=-100d FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
tow() { "$bin/tow" "$@"; }
finish() {
  cd /
  tow down >/dev/null 2>&1 || true
  daemon=$(tow doctor 2>&1 | sed -n 's/.*daemon.*, pid \([0-9]*\),.*/\1/p')
  [ -z "$daemon" ] || kill "$daemon" || true
  umount --lazy "$root/work/project" || true
}
trap 'finish; rm -rf "$root"' EXIT

truncate -s 128M project.ext4
mke2fs -q -t ext4 -O ^has_journal project.ext4
[ -e "$device" ] || mknod "$device" b 7 "${device#/dev/loop}"
mount -o "loop=$device" project.ext4 work/project
rmdir work/project/lost+found
echo 'disk_mib = 1048576' > config/towline/node-agent.toml
head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' > config/backup.key
chmod 600 config/backup.key
tow up --detach

mkdir -p run/rootfs/etc
echo 'root:x:0:0::/:/bin/sh' > run/rootfs/etc/passwd
echo 'from the layer' > run/rootfs/etc/greeting
umoci init --layout run/layout
umoci new --image run/layout:base
tar -C run/rootfs -cf run/layer.tar etc
umoci raw add-layer --image run/layout:base run/layer.tar
tow image import run/layout base:1
shape="--quiet --image base:1 --cpus 1 --disk 256m"
small="$shape --isolation process --memory 128m"

# A sandbox with a synced folder and a file on its disk.
cd work/project
echo 'policy = "none"' > towline.toml
for name in kept edited deleted; do echo original > $name; done
git() { command git -c user.name=Tester -c user.email=tester@example.org "$@"; }
git init --quiet --initial-branch main --template=
git add kept
git commit --quiet -m first
git branch old
git pack-refs --all
tow create $small --name in-snapshot
echo 'from the disk' > "$root/run/note"
tow cp "$root/run/note" in-snapshot:/etc/note
tow sync flush

# A dependency directory in which the sandbox has an installation of its own.
echo 'node_modules/' > .gitignore
echo 'up: /node_modules/' > .towignore
echo '{}' > package.json
mkdir -p node_modules/old data
echo 'from the laptop' > node_modules/old/index.js
echo old > node_modules/.package-lock.json
for name in $(seq 120); do echo "$name" > "data/$name"; done
tow sync flush
# The image has no programs. This copy is in memory, so it does not enlarge the archive.
tow cp "$(command -v busybox)" in-snapshot:/dev/shm/busybox
inside() { tow exec in-snapshot -- /dev/shm/busybox "$@"; }
inside mkdir node_modules/new
inside sh -c 'echo "from the sandbox" > node_modules/new/index.js; echo old new > node_modules/.package-lock.json'

# A held mass deletion. The folder then grows, so that only the stored hold still protects the files.
inside rm -r data
mkdir later
for name in $(seq 200); do echo "$name" > "later/$name"; done
inside test -e later/200
[ -e data/1 ]
# The daemon saves the sync state once the folder is idle.
timeout 120 sh -c 'until [ -s "$XDG_STATE_HOME"/towline/sync/*/state ]; do sleep 1; done'
tow save in-snapshot saved:1
tow stop in-snapshot

# Other replicated records, and the events of a removed sandbox.
cd "$root/work"
echo 'a value' | tow secret set FORGE --host forge.example
printf '[egress]\nallow = ["forge.example"]\n' > "$root/run/corp.policy.toml"
tow policy apply corp "$root/run/corp.policy.toml"
tow project create ml
tow project add-user ml leaver
tow access revoke leaver
tow create $small --no-sync --name removed
tow rm --force removed

# A checkpoint that differs from its sandbox's disk, and a named disk.
put() { echo "$1" > "$root/run/note" && tow cp "$root/run/note" "$2"; }
tow disk create data --size 32m
tow create $small --no-sync --name writer --disk-mount data:/data
put 'from the named disk' writer:/data/note
tow rm --force writer
tow create $small --no-sync --name checkpointed
put 'from the checkpoint' checkpointed:/etc/note
tow checkpoint --sandbox checkpointed --name before
put 'after the checkpoint' checkpointed:/etc/note
tow stop checkpointed

# A hibernated microVM.
tow create $shape --isolation vm --no-sync --name sleeper --memory 192m
put 'from the sleeper' sleeper:/etc/note
tow sleep sleeper

# The member takes a backup when it starts with a schedule. An encrypted backup does not compress, so it
# comes before the ballast.
tow down
printf '[backup]\nkey_file = "%s"\ndirectory = "%s"\n' "$root/config/backup.key" "$root/backups" |
  cat "$root/data/towline/control-plane.toml" - > "$root/run/member.toml"
"$bin/towline-control-plane" --config "$root/run/member.toml" &
timeout 120 sh -c 'until ls "$0"/*.manifest > /dev/null 2>&1; do sleep 1; done' "$root/backups"
kill $!
wait
tow up --detach

# A member writes a snapshot after 1,000 log entries that take 16 MiB.
for _ in $(seq 1000); do tow image tag base:1 base:1 > /dev/null; done
mkdir "$root/work/ballast"
cd "$root/work/ballast"
value=$(head -c 100000 /dev/zero | tr '\0' x)
{ echo '[env]'; for name in A B C D E F G H; do echo "$name = \"$value\""; done; } > towline.toml
for _ in $(seq 22); do
  tow create $small --name ballast
  tow rm --force ballast
done

# These are in the log only.
cd "$root/work"
tow image tag base:1 tagged:1
tow create $small --no-sync --name in-log --policy corp --secret FORGE
tow stop in-log
tow audit export --output "$root/audit.jsonl"

finish
trap 'rm -rf "$root"' EXIT
unset LD_PRELOAD
sleep 1

# Saved memory is valid only until the host reboots, so no test could resume it. Its size is kept.
find "$root/data" -path '*/memory/*' -type f -size +1M -exec sh -c 'size=$(stat -c %s "$0"); : > "$0"; truncate -s "$size" "$0"' {} ';'
tar -C "$root" --sparse --exclude=data/towline/log --exclude='*.log' -c \
  project.ext4 audit.jsonl backups config data state cache/images | zstd -19 --long -f -o "$out"
