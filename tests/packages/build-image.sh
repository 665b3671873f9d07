# shellcheck shell=bash
# Builds the Dockerfile's last stage without a registry, as the image `castd`. Follows common.sh.
: "${SCRATCH:?}" "${PROGRAMS:?}"

export TMPDIR=$SCRATCH
# Both tools keep locks and caches there.
for dir in /dev/shm /var/lib; do mount -t tmpfs tmpfs $dir; done
storage=(--root "$SCRATCH/images" --runroot /run/images --storage-driver overlay)
buildah() { command buildah "${storage[@]}" "$@"; }
podman() { command podman "${storage[@]}" --runtime runc --cgroup-manager cgroupfs --events-backend none "$@"; }

# Stands in for the base image: a few programs of this machine, with their libraries.
base=$(buildah from scratch)
dir=$(buildah mount "$base")
tools=(/bin/sh /usr/sbin/useradd /usr/bin/{env,install,ln})
mapfile -t libraries < <(ldd "${tools[@]}" "$PROGRAMS/castd" | grep -oP '\s\K/\S+' | sort -u)
cp --parents --dereference "${tools[@]}" "${libraries[@]}" /etc/{passwd,group,login.defs} "$dir"
install -d -m 1777 "$dir/tmp"
buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin "$base"
BASE_IMAGE=docker.io/library/$(sed -n 's/^FROM //p' Dockerfile | tail -1)
buildah commit --quiet --rm "$base" "$BASE_IMAGE"

# Stands in for the build stage.
install --strip -D -t "$SCRATCH/build/src/target/dist" "$PROGRAMS"/{castd,castctl,castutl,loadtest}
cp --parents /etc/ssl/certs/ca-certificates.crt "$SCRATCH/build"

buildah build --isolation chroot --format docker --pull-never --build-context "build=$SCRATCH/build" --tag castd .
