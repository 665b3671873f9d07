# shellcheck shell=bash
# Builds the Dockerfile's last stage without a registry, as the image `castd`. Follows common.sh.
: "${SCRATCH:?}" "${PROGRAMS:?}"

. tests/packages/containers.sh

# Stands in for the base image: a few programs of this machine, with their libraries.
# The loader needs its cache for libraries outside its default directories, such as those of another GCC.
base=$(buildah from scratch)
dir=$(buildah mount "$base")
tools=(/bin/sh /usr/sbin/useradd /usr/bin/{env,install,ln})
mapfile -t libraries < <(ldd "${tools[@]}" "$PROGRAMS/castd" | grep -oP '\s\K/\S+' | sort -u)
cp --parents --dereference "${tools[@]}" "${libraries[@]}" /etc/{passwd,group,login.defs,ld.so.cache} "$dir"
install -d -m 1777 "$dir/tmp"
buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin "$base"
BASE_IMAGE=docker.io/library/$(sed -n 's/^FROM //p' Dockerfile | tail -1)
buildah commit --quiet --rm "$base" "$BASE_IMAGE"

install --strip -D -t "$SCRATCH/programs" "$PROGRAMS"/{castd,castctl,castutl,loadtest}
packaging/image "${PACKAGE:-$SCRATCH/programs}" "${BUILD_IMAGE[@]}"
