# shellcheck shell=bash
# `castd join` under the packaged unit and in the image. Each member grows a cluster with users, and then loses its data.
: "${SCRATCH:?start this test with tests/packages/run}"
copy_machine
install "$PROGRAMS/castd" "$ROOT/usr/bin"
cp packaging/castd.service "$ROOT/usr/lib/systemd/system"
boot
inside sh -s configure <packaging/debian/postinst
. tests/packages/build-image.sh
trap 'inside journalctl --no-pager --lines 12 --unit castd; podman logs --tail 12 m3' EXIT

endpoint=http://127.0.0.1:2379

# settings NUMBER: the variables of a member. m1 is the only peer that they name.
settings() {
    printf '%s\n' "ETCD_NAME=m$1" ETCD_INITIAL_CLUSTER=m1=http://127.0.0.1:2380 ETCDCTL_USER=root:secret \
        ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS="http://127.0.0.$1:2379" ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS="http://127.0.0.$1:2380"
}

# client NUMBER ARGUMENT...
client() { "$PROGRAMS/castctl" --user root:secret --endpoints "127.0.0.$1:2379" "${@:2}"; }

voter_id() { client 1 member list | grep ", started, m$1, .*, false$" | cut -d, -f1; }

# has_joined NUMBER [OLD_ID]: the member votes with a new id, and has the data.
has_joined() {
    local id
    id=$(voter_id "$1") && [ "$id" != "${2:-}" ] && [ "$(client "$1" get greeting --print-value-only)" = hello ]
}

start_container() {
    settings 3 >"$SCRATCH/m3.env"
    podman run --detach --name m3 --network host --cgroup-parent "/$GROUP" --ulimit nofile=4096:4096 --ulimit nproc=4096:4096 \
        --log-driver k8s-file --read-only --cap-drop all --user castd --env-file "$SCRATCH/m3.env" castd join --endpoints $endpoint
}

# The health check passes with this text.
says() {
    podman healthcheck run m3 && podman inspect --format '{{range .State.Health.Log}}{{.Output}}{{end}}' m3 | grep -F "$1"
}

prints() { [[ $("${@:2}" 2>&1) == *"$1"* ]]; }

# The entrypoint must prefer the subcommand to this program of Debian's base image.
container=$(buildah from --pull-never --format docker castd)
buildah copy --quiet "$container" /usr/bin/join /usr/bin/
buildah commit --quiet --rm --format docker "$container" castd

# Both members wait for a cluster that does not run yet.
{ settings 2 && echo "DAEMON_ARGS=join --endpoints $endpoint"; } >"$ROOT/etc/default/etcd"
inside systemctl start --no-block castd
start_container
eventually prints 'waiting to join' inside journalctl --unit castd
prints activating inside systemctl is-active castd
eventually prints 'waiting to join' podman logs m3
says 'is starting'

mapfile -t variables < <(settings 1)
env "${variables[@]}" "$PROGRAMS/castd" --data-dir "$SCRATCH/m1" --log-level error &
eventually client 1 put greeting hello
for member in 2 3; do eventually has_joined $member; done
inside systemctl is-active castd
client 1 user add root:secret
client 1 user grant-role root root
client 1 auth enable

old_id=$(voter_id 2)
inside systemctl stop castd
inside rm -r /var/lib/etcd/default
inside systemctl start castd
eventually has_joined 2 "$old_id"
[ "$(inside systemctl show -P NRestarts castd)" = 0 ]

# The data is on a volume that takes long to mount. The member waits for it, and keeps its id.
old_id=$(voter_id 2)
inside systemctl stop castd
inside mv /var/lib/etcd /volume
inside install -d -o etcd '/srv/late volume'
echo 'ETCD_DATA_DIR=/srv/late volume/default' >>"$ROOT/etc/default/etcd"
printf '%s\n' '/volume /srv/late\040volume none bind,nofail,noauto,x-systemd.requires=slow-disk.service 0 0' >>"$ROOT/etc/fstab"
printf '%s\n' '[Unit]' DefaultDependencies=no '[Service]' Type=oneshot \
    'ExecStart=/bin/sh -c "until test -e /run/disk; do sleep 0.1; done"' >"$ROOT/etc/systemd/system/slow-disk.service"
inside systemctl daemon-reload
inside systemctl start --no-block castd
eventually prints activating inside systemctl is-active slow-disk
fails inside pgrep -x castd
inside touch /run/disk
eventually inside systemctl is-active castd
[ "$(voter_id 2)" = "$old_id" ]

old_id=$(voter_id 3)
podman rm --force --volumes m3
start_container
eventually has_joined 3 "$old_id"
eventually says '"health":"true"'

# With data, both keep their ids.
members=$(client 1 member list)
inside systemctl restart castd
podman restart m3
for member in 2 3; do eventually has_joined $member; done
[ "$(client 1 member list)" = "$members" ]

kill -STOP "$(podman inspect --format '{{.State.Pid}}' m3)"
eventually fails podman healthcheck run m3
