# shellcheck shell=bash
# Gives buildah and podman a storage of their own. Follows common.sh.
: "${SCRATCH:?}"

export TMPDIR=$SCRATCH
# Both tools keep locks and caches there.
for dir in /dev/shm /var/lib; do mount -t tmpfs tmpfs $dir; done
export CONTAINERS_STORAGE_CONF=$SCRATCH/storage.conf
printf '%s\n' '[storage]' 'driver = "overlay"' "graphroot = \"$SCRATCH/images\"" 'runroot = "/run/images"' >"$CONTAINERS_STORAGE_CONF"
podman() { command podman --runtime runc --cgroup-manager cgroupfs --events-backend none "$@"; }
# shellcheck disable=SC2034
BUILD_IMAGE=(buildah build --isolation chroot --format docker --pull-never --tag castd)

# Containers share the test's network.
run_container() {
    podman run --network host --cgroup-parent "/$GROUP" --ulimit nofile=4096:4096 --ulimit nproc=4096:4096 \
        --log-driver k8s-file --read-only --read-only-tmpfs=false --cap-drop all --memory 256m "$@"
}
