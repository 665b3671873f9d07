# shellcheck shell=bash
# Runs the image with podman.
: "${SCRATCH:?start this test with tests/packages/run}"

. tests/packages/build-image.sh

# Cargo must find all members of the workspace in the context of the build stage, which only dockerfile.sh runs.
context=$(buildah from scratch)
buildah copy --quiet --contextdir "$PWD" --ignorefile .dockerignore "$context" "$PWD" /src
cargo metadata --offline --no-deps --format-version 1 --manifest-path "$(buildah mount "$context")/src/Cargo.toml" >/dev/null
buildah rm "$context" >/dev/null

# Containers have this directory as /files.
files=$SCRATCH/files
mkdir "$files"
run() { run_container --volume "$files:/files" "$@"; }
start() { run --detach --name member "$@"; }
trap 'podman logs --tail 20 member' EXIT

# stop STATUS: SIGTERM ends the container with this status.
stop() {
    podman stop --time 60 member
    [ "$(podman wait member)" = "$1" ]
    podman rm --volumes member
}

# The health check passes with this text.
says() {
    podman healthcheck run member &&
        [[ $(podman inspect --format '{{range .State.Health.Log}}@{{.Output}}{{end}}' member | tr -d '\n' | sed 's/.*@//') = *"$1"* ]]
}

# serves TEXT ARGUMENT...
serves() {
    start "${@:2}"
    eventually says "$1"
    stop 0
}
healthy='"health":"true"'

# Without a command, with flags, and as other users.
serves "$healthy" castd
serves "$healthy" --user castd castd --name own-user
serves "$healthy" --user 4711:4711 castd --host-whitelist etcd.example
run --rm castd grpc-proxy start --help | grep -e --listen-addr
[[ $(run --rm castd check --data-dir default.etcd || true) = *'has no data of a member'*'for 256 MiB of memory'* ]]
printf '%s\n' 'name: relative' {listen,advertise}'-client-urls: http://127.0.0.1:4002' >"$files/etcd.yml"
start castd sh -c 'cd /files && exec etcd --config-file etcd.yml'
eventually says "$healthy"
sed -i s/4002/4003/ "$files/etcd.yml"
says 'may have changed'
run --rm castd etcdctl --endpoints 127.0.0.1:4002 put greeting hello
run --rm castd loadtest run config-push --scale 5 --duration 1s --max-p99 1m --endpoints 127.0.0.1:4002
stop 0

# A tool as process 1.
start castd etcdctl --dial-timeout 10m --command-timeout 10m get key
says 'no member'
stop 143

# A member that waits for its peer, and one that has lost it.
cluster=--initial-cluster=default=http://localhost:2380,peer=http://localhost:2390
start castd $cluster
eventually says 'is starting'
"$PROGRAMS/castd" $cluster --name peer --data-dir "$SCRATCH/peer" --log-level error \
    --{listen,initial-advertise}-peer-urls=http://localhost:2390 --{listen,advertise}-client-urls=http://localhost:2389 &
eventually says "$healthy"
kill -KILL $!
eventually fails "$PROGRAMS/castd" health
says "$healthy"
stop 0

# With TLS.
urls=(--{listen,advertise}-client-urls=https://127.0.0.1:2379)
serves "$healthy" castd "${urls[@]}" --auto-tls
issue() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" \
        -keyout "$files/$1.key" -out "$files/$1.crt" "${@:2}"
}
issue ca
leaf=(-CA "$files/ca.crt" -CAkey "$files/ca.key" -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1)
tls=("${urls[@]}" --{,peer-}{client-cert-auth=true,trusted-ca-file=/files/ca.crt,cert-file=/files/member.crt,key-file=/files/member.key})
issue member "${leaf[@]}"
serves "$healthy" castd "${tls[@]}"

# As in kubeadm's pod: its own command, on a directory that only root can open. The second start finds the key.
install -d -m 0700 "$SCRATCH/etcd"
for request in 'put greeting OK' 'get greeting'; do
    start --volume "$SCRATCH/etcd:/var/lib/etcd" --entrypoint etcd castd "${tls[@]}" --name=node --data-dir=/var/lib/etcd \
        --{listen,initial-advertise}-peer-urls=https://127.0.0.1:2380 --initial-cluster=node=https://127.0.0.1:2380 \
        --listen-metrics-urls=http://127.0.0.1:2381 --snapshot-count=10000 --feature-gates=InitialCorruptCheck=true \
        --watch-progress-notify-interval=5s
    for probe in readyz livez; do eventually curl --noproxy '*' -fsS -m 5 http://127.0.0.1:2381/$probe; done
    eventually says "$healthy"
    podman exec member sh -c "etcdctl --cacert /files/ca.crt --cert /files/member.crt --key /files/member.key $request" | grep OK
    stop 0
done

# A member that hangs is unhealthy, also when it refuses the check's certificate.
issue member "${leaf[@]}" -addext extendedKeyUsage=serverAuth
serves "$healthy" castd "${tls[@]}" --listen-metrics-urls http://127.0.0.1:2381
start castd "${tls[@]}"
eventually says 'accepts connections'
kill -STOP "$(podman inspect --format '{{.State.Pid}}' member)"
eventually fails podman healthcheck run member
