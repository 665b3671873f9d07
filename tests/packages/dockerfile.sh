# shellcheck shell=bash
# Builds the whole Dockerfile without a registry, and runs its image.
: "${SCRATCH:?start this test with tests/packages/run}"
. tests/packages/containers.sh

# The base images are Debian systems from debootstrap. The toolchain and the crates are this machine's.
while read -r image; do
    base=$(buildah from scratch)
    cp -aT "$WORK/${image%:*}" "$(buildah mount "$base")"
    buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/toolchain/bin --env CARGO_HOME=/cargo --env CARGO_NET_OFFLINE=true "$base"
    buildah commit --quiet --rm "$base" "docker.io/library/$image"
done < <(awk '/^FROM / { print $2 }' Dockerfile)
"${BUILD_IMAGE[@]}" --build-arg CASTD_GIT_SHA=1234abcd --volume "$(rustc --print sysroot):/toolchain:ro" --volume "${CARGO_HOME:-$HOME/.cargo}/registry:/cargo/registry" .

run_container --detach --name member --user castd castd
eventually podman exec member etcdctl put greeting hello
podman healthcheck run member
podman exec member castd --version | grep -x 'Git SHA: 1234abcd'
podman exec member sh -c 'etcdctl snapshot save backup.db && etcdutl snapshot status backup.db && loadtest --help'
podman stop --time 60 member
[ "$(podman wait member)" = 0 ]
