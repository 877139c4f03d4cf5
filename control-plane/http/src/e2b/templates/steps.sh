#!/bin/bash
# The steps of a template's build, which run as root in its sandbox. argv: a function and its arguments.
set -euo pipefail
shopt -s dotglob nullglob
PATH=$PATH:/usr/sbin:/sbin

# Prints USER:GROUP for an owner that may lack its group.
with_group() {
  case $1 in
    *:*) printf %s "$1" ;;
    *) printf %s:%s "$1" "$(id -g -- "$1" 2>/dev/null || printf %s "$1")" ;;
  esac
}

# directory PATH OWNER: creates a directory and its parents. Existing ones keep their owner.
directory() {
  [ -n "$1" ] && [ ! -d "$1" ] || return 0
  directory "${1%/*}" "$2"
  [ ! -d "$1" ] || return 0
  mkdir -- "$1"
  chown -- "$(with_group "$2")" "$1"
}

# Creates a user with a group and a home directory. Small images have no useradd.
add_user() {
  [[ $1 =~ ^[A-Za-z_][A-Za-z0-9_.-]{0,31}$ ]] || { echo "invalid user name: $1" >&2 && exit 1; }
  if command -v useradd >/dev/null; then
    useradd --create-home --shell /bin/bash "$1"
    return
  fi
  local id=1000
  while grep -qs "^[^:]*:[^:]*:$id:" /etc/passwd /etc/group; do id=$((id + 1)); done
  echo "$1:x:$id:$id::/home/$1:/bin/bash" >>/etc/passwd
  echo "$1:x:$id:" >>/etc/group
  mkdir -p /home
  directory "/home/$1" "$id:$id"
}

# user USER[:GROUP]: creates a named user that is missing, and prints its home directory.
user() {
  local name=${1%%:*} entry uid home
  if [[ $name = *[!0-9]* ]] && ! id -u -- "$name" >/dev/null 2>&1; then add_user "$name" >&2; fi
  while IFS=: read -r entry _ uid _ _ home _; do
    if [[ ($entry = "$name" || $uid = "$name") && -d $home ]]; then printf %s "$home" && return; fi
  done </etc/passwd
  printf /
}

# Creates E2B's default user, who may use sudo once it is installed, and prints its home directory.
default_user() {
  mkdir -p /etc/sudoers.d
  [ -e /etc/sudoers.d/user ] || echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >/etc/sudoers.d/user
  user user
}

# Prints what a saved image would lack: the other processes.
processes() {
  local path
  for path in /proc/[0-9]*; do [[ $path = /proc/1 || $path = "/proc/$$" ]] || echo "$path"; done
}

# place FROM TO: moves a file, or merges a directory into an existing one, which may be behind a link.
place() {
  local entry
  if [ -d "$1" ] && [ ! -L "$1" ] && [ -d "$2" ]; then
    for entry in "$1"/*; do place "$entry" "$2/${entry##*/}"; done
  else
    rm -f -- "$2"
    mv -- "$1" "$2"
  fi
}

# copy SOURCE TARGET OWNER MODE: copies a path of the archive on standard input, as Docker's COPY does.
copy() {
  # /tmp may be in memory.
  stage=$(mktemp -d /.towline-copy.XXXXXX)
  trap 'rm -rf "$stage"' EXIT
  local source=$stage/files/$1 target=$2 flags=-xof magic
  mkdir "$stage/files"
  cat >"$stage/archive"
  # The tar of BusyBox may not detect gzip.
  LC_ALL=C read -r -n 2 magic <"$stage/archive"
  [ "$magic" != $'\x1f\x8b' ] || flags=-xozf
  tar $flags "$stage/archive" -C "$stage/files"
  rm "$stage/archive"
  [ -e "$source" ] || [ -L "$source" ] || { echo "the upload has no $1" >&2 && exit 1; }
  chown -hR -- "$(with_group "$3")" "$source"
  [ -z "$4" ] || [ -L "$source" ] || chmod -R "$4" "$source"
  if [ -d "$source" ] && [ ! -L "$source" ]; then
    directory "$target" "$3"
  else
    if [[ $target = */ || $target = */. || -d $target ]]; then target=$target/${source##*/}; fi
    directory "${target%/*}" "$3"
  fi
  place "$source" "$target"
}

"$@"
