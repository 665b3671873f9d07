# shellcheck shell=bash
# Runs compose.yaml with Docker Compose, against a podman service of this test.
: "${SCRATCH:?start this test with tests/packages/run}"
compose_tools=$PWD/target/reference/compose
export CONTAINERS_CONF=$SCRATCH/containers.conf DOCKER_HOST=unix://$SCRATCH/podman.sock DOCKER_CONFIG=$SCRATCH/docker
echo '{}' | install -D /dev/stdin "$DOCKER_CONFIG/config.json"
cat >"$CONTAINERS_CONF" <<END
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
http_proxy = false
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "$SCRATCH/networks"
[engine]
helper_binaries_dir = ["$compose_tools/usr/lib/podman"]
END
# Unknown names are not forwarded to the machine's name servers.
echo 'nameserver 127.0.0.1' >"$SCRATCH/resolv.conf"
mount --bind "$SCRATCH/resolv.conf" /etc/resolv.conf
. tests/packages/build-image.sh
podman tag castd docker.io/library/castd
podman system service --time 0 "$DOCKER_HOST" &
eventually test -S "$SCRATCH/podman.sock"

# Containers stay below the test's control groups.
printf '%s\n' services: "  m"{1,2,3}": {cgroup_parent: /$GROUP}" >"$SCRATCH/cgroups.yaml"
compose() { timeout 300 "$compose_tools/bin/docker-compose" --file compose.yaml --file "$SCRATCH/cgroups.yaml" "$@"; }
docker() { if [ "$1" = compose ]; then "$@"; else podman "$@"; fi; }
trap 'podman ps --all; for member in m1 m2 m3; do podman logs --tail 10 castd-$member-1; done' EXIT

has_logged() { [[ $(podman logs "castd-$1-1" 2>&1) == *"$2"* ]]; }

# serves VALUE: all members have this value, at their ports on the host.
serves() {
    local port value
    for port in 2379 22379 32379; do
        value=$("$PROGRAMS/castctl" --endpoints 127.0.0.1:$port get greeting --print-value-only) && [ "$value" = "$1" ] || return
    done
}

compose up --detach
eventually "$PROGRAMS/castctl" put greeting hello
eventually serves hello
podman healthcheck run castd-m1-1

eval "$(manual_block sh CLUSTER 'Docker Compose')"
eventually has_logged m2 'joined the cluster as a voter'
eventually serves hello

compose down
compose up --detach
eventually serves hello

# Two emptied members found nothing, with the survivor down or up.
compose down
podman volume rm castd_m{1,2}
compose up --detach m1 m2
for member in m1 m2; do eventually has_logged $member 'waiting to join'; done
compose up --detach
eventually has_logged m1 'm3:2379: no response'
fails "$PROGRAMS/castctl" put greeting lost

compose down --volumes
compose up --detach
eventually serves ''
