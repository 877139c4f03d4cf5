#!/bin/sh
# The steps of `tow build` in a builder sandbox: builder.sh ISOLATION STEP [ARGUMENT...]
set -eu
isolation=$1 step=$2
shift 2
work=/var/lib/towline-build result=localhost/towline-build:result

if [ "$isolation" = vm ] && command -v docker >/dev/null && command -v dockerd >/dev/null; then
    engine=docker
elif command -v buildah >/dev/null; then
    engine=buildah
    # Without a kernel of its own, a sandbox has no cgroups for containers and no nested overlays.
    if [ "$isolation" != vm ]; then
        buildah() { BUILDAH_ISOLATION=chroot command buildah --storage-driver=vfs "$@"; }
    fi
else
    echo "the builder's image needs buildah or, with VM isolation, docker and dockerd" >&2
    exit 1
fi

case $step:$engine in
prepare:*)
    rm -rf $work/context $work/image.tar
    mkdir -p $work/context $work/loaded
    cat >$work/Dockerfile
    # The client has applied the ignore file. This one takes precedence over the context's.
    echo '#' >$work/Dockerfile.dockerignore
    ;;
has:*)
    [ -e "$work/loaded/$1" ] && [ "$(cat "$work/loaded/$1")" = "$2" ]
    ;;
load:docker)
    docker load --quiet >/dev/null
    echo "$2" >"$work/loaded/$1"
    ;;
load:buildah)
    cat >$work/image.tar
    id=$(buildah pull --quiet docker-archive:$work/image.tar)
    buildah tag "$id" "$3"
    rm $work/image.tar
    echo "$2" >"$work/loaded/$1"
    ;;
build:docker)
    # Docker 20 has BuildKit built in. Later versions use it if buildx is installed.
    case $(docker --version) in *' 20.'*) export DOCKER_BUILDKIT=1 ;; esac
    BUILDKIT_PROGRESS=plain exec docker build --force-rm -f $work/Dockerfile -t $result "$@" $work/context >&2
    ;;
build:buildah)
    buildah bud --pull=missing --layers --format docker --force-rm --ignorefile $work/Dockerfile.dockerignore \
        -f $work/Dockerfile -t $result "$@" $work/context >&2
    ;;
save:docker)
    exec docker save $result
    ;;
save:buildah)
    buildah push --quiet $result docker-archive:$work/image.tar:$result >&2
    cat $work/image.tar
    rm $work/image.tar
    ;;
esac
