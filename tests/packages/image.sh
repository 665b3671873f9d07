# shellcheck shell=bash
# Builds the Dockerfile's last stage without a registry, and runs the image in a chroot.
: "${SCRATCH:?start this test with tests/packages/run}"

buildah() {
    TMPDIR=$SCRATCH command buildah --root "$SCRATCH/images" --runroot "$SCRATCH/run" --storage-driver vfs "$@"
}

# Stands in for the base image: a few programs of this machine, with their libraries.
base=$(buildah from scratch)
dir=$(buildah mount "$base")
tools=(/bin/sh /usr/sbin/useradd /usr/bin/{env,install,ln})
mapfile -t libraries < <(ldd "${tools[@]}" "$PROGRAMS/castd" | grep -oP '\s\K/\S+' | sort -u)
cp --parents --dereference "${tools[@]}" "${libraries[@]}" /etc/{passwd,group,login.defs} "$dir"
install -d -m 1777 "$dir/tmp"
buildah commit --quiet --rm "$base" "docker.io/library/$(sed -n 's/^FROM //p' Dockerfile | tail -1)"

# Stands in for the build stage.
install --strip -D -t "$SCRATCH/build/src/target/dist" "$PROGRAMS"/{castd,castctl,castutl,loadtest}
cp --parents /etc/ssl/certs/ca-certificates.crt "$SCRATCH/build"

buildah build --isolation chroot --format docker --pull-never --build-context "build=$SCRATCH/build" --tag castd .
mount_copy "$(buildah mount "$(buildah from --pull-never castd)")"
echo '127.0.0.1 localhost' >"$ROOT/etc/hosts"
setting() { buildah inspect --type image --format "{{.Docker.Config.$1}}" castd | tr -d '[]'; }
user=$(setting User) directory=$(setting WorkingDir) entrypoint=$(setting Entrypoint)
read -ra check <<<"$(setting Healthcheck.Test)"

run() { AS=${AS:-$user} enter env --chdir "$directory" "$entrypoint" "$@"; }
health() { AS=${AS:-$user} inside env --chdir "$directory" "${check[@]:1}"; }

says() { [[ $(health) = *"$1"* ]]; }

# serves TEXT COMMAND...: the container becomes healthy, with this text, until it is stopped.
serves() {
    run "${@:2}" &
    eventually says "$1"
    stop
    says 'no member'
}
healthy='"health":"true"'

# Without a command, with flags, and as other users.
serves "$healthy"
AS=castd serves "$healthy" --name own-user
AS=4711:4711 serves "$healthy" --name any-user
[ "$(stat -c %u "$ROOT/$directory/any-user.etcd")" = 4711 ]
(run grpc-proxy start --help) | grep -e --listen-addr
[[ $(run check --data-dir /none || true) = *'has no data of a member'* ]]
serves "$healthy" --host-whitelist etcd.example
printf '%s\n' 'name: relative' 'listen-client-urls: http://127.0.0.1:4002' 'advertise-client-urls: http://127.0.0.1:4002' >"$ROOT/tmp/etcd.yml"
serves "$healthy" sh -c 'cd /tmp && exec etcd --config-file etcd.yml'
run etcd --config-file /tmp/etcd.yml &
eventually says "$healthy"
sed -i s/4002/4003/ "$ROOT/tmp/etcd.yml"
says 'may have changed'
stop

# With a program, on a directory that only root can open, and on another port.
install -d -m 0700 "$ROOT/etcd"
url=http://127.0.0.1:4001
run etcd -advertise-client-urls=$url -listen-client-urls http://0.0.0.0:4001 --data-dir /etcd &
eventually says "$healthy"
(run etcdctl --endpoints $url put greeting hello)
(run loadtest run config-push --scale 5 --duration 1s --max-p99 1m --endpoints $url)
stop

# With TLS.
url=https://127.0.0.1:2379
tls=(env "ETCD_LISTEN_CLIENT_URLS=$url" "ETCD_ADVERTISE_CLIENT_URLS=$url" /usr/local/bin/etcd)
serves "$healthy" "${tls[@]}" --auto-tls
issue() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
        -keyout "$ROOT/$1.key" -out "$ROOT/$1.crt" "${@:2}"
}
issue ca
leaf=(-CA "$ROOT/ca.crt" -CAkey "$ROOT/ca.key" -addext basicConstraints=CA:FALSE)
tls+=(--client-cert-auth --trusted-ca-file /ca.crt --cert-file /member.crt --key-file /member.key)
issue member "${leaf[@]}"
serves "$healthy" "${tls[@]}"
issue member "${leaf[@]}" -addext extendedKeyUsage=serverAuth
serves 'accepts connections' "${tls[@]}"
serves "$healthy" "${tls[@]}" --listen-metrics-urls http://127.0.0.1:2381

# A member that hangs is unhealthy, also when it refuses the check's certificate.
run "${tls[@]}" &
eventually says 'accepts connections'
kill -STOP $!
eventually fails health
