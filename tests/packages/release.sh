# shellcheck shell=bash
# Completes a release from the packages, and uses its files as docs/INSTALL.md says.
: "${SCRATCH:?start this test with tests/packages/run}"
. tests/packages/build-image.sh

PATH=$PATH:$PWD/target/reference/helm/bin
files=$SCRATCH/release
cp -r "$WORK/packages" "$files"
version=$("$PROGRAMS/castd" --version | sed -n 's/^castd Version: //p')
fails packaging/release v0.0.1 "$files"
packaging/release "v$version" "$files"

# Nothing but the files may be needed.
podman rmi --all --force
docker() { podman "$@"; }
for heading in 'Download a release' 'Container image'; do
    commands=$(manual_block sh INSTALL "$heading" 1)
    (cd "$files" && eval "${commands:?}")
done
[ "$(find "$files" -type f ! -name SHA256SUMS | wc -l)" = "$(wc -l <"$files/SHA256SUMS")" ]

run_container --detach --name member --user castd "castd:$version"
eventually podman exec member etcdctl put greeting hello
podman healthcheck run member
if [ "${PACKAGE:-}" ]; then podman exec member castd --version | grep -E '^Git SHA: [0-9a-f]{8}'; fi
podman stop --time 60 member
helm template castd "$files/castd-$version.tgz" --set "image=castd:$version,monitoring.alerts=true,networkPolicy.enabled=true" | grep CastdNoLeader
