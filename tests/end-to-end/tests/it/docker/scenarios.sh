#!/bin/sh
# Runs the same commands on the test image with either runtime, and prints `SCENARIO KEY: VALUE` lines.
#
#   scenarios.sh tow PATH-OF-TOW      uses the sandbox named box
#   scenarios.sh podman LAYOUT        runs as root in a sandbox

# `run` and `enter` take flags as one word, then the command.
case $1 in
  tow)
    runtime=$2
    run() { flags=$1; shift; "$runtime" run --quiet --no-sync --name box $flags -- "$@"; }
    serve() { run -d "$@"; }
    ;;
  podman)
    runtime=podman
    mount -t cgroup2 none /sys/fs/cgroup
    export CONTAINERS_CONF=/run/containers.conf CONTAINERS_STORAGE_CONF=/run/storage.conf
    printf '[engine]\nruntime="crun"\ncgroup_manager="cgroupfs"\nevents_logger="none"\n' >$CONTAINERS_CONF
    printf '[storage]\ndriver="overlay"\ngraphroot="/run/graph"\nrunroot="/run/state"\n' >$CONTAINERS_STORAGE_CONF
    image=$(podman pull --quiet "oci:$2") || exit
    offline="--pull never --network none --cgroups disabled"
    # Docker's defaults, where podman's differ.
    as_docker="--passwd=false --unsetenv container --unsetenv TERM --sysctl net.ipv4.ip_unprivileged_port_start=0"
    run() { flags=$1; shift; podman run -i $offline $as_docker $flags "$image" "$@"; }
    serve() { run "-d --name box" "$@"; }
    ;;
esac
enter() { flags=$1; shift; "$runtime" exec -i $flags box "$@"; }
# Runs a command with the scenario's name before each line, and adds its exit code.
scenario() { name=$1; shift; { echo typed | "$@"; echo "exit: $?"; } | sed "s/^/$name /; s/ *\$//"; }

scenario run run ''
scenario run-root run '-u root' /probe all
scenario run-entrypoint run --entrypoint=/bin/true
for user in nobody 1000 app:nogroup; do
  scenario "run-$user" run "--entrypoint= -u $user" /probe
done
for user in 4242 4242:77; do
  scenario "run-$user" run "--entrypoint=/bin/sh -u $user" -c 'echo "id: $(id -u) $(id -G)"'
done

serve /service >/dev/null
enter '' sh -c 'until [ -e /run/service/ready ]; do sleep 0.1; done' </dev/null
scenario exec enter '-u nobody' sh -c 'echo "seen: $(id -u) $GREETING $PWD $(cat)"'
scenario exec-not-found enter '' /missing
scenario exec-not-executable enter '' /etc/passwd
scenario exec-killed enter '' sh -c 'kill -KILL $$'
scenario exec-terminal enter -t sh -c 'test -t 0 && echo through >/dev/stdout && echo >/dev/tty && exit 7' | grep exit:

"$runtime" stop box >/dev/null && "$runtime" start box >/dev/null
scenario stop enter '' cat /run/service/log
