# shellcheck shell=bash
# The programs of the tarball need no other file, and find host names whatever nsswitch.conf lists.
: "${SCRATCH:?start this test with tests/packages/run}"
mkdir "$ROOT" "$SCRATCH/tarball"
tar -xzf "$WORK"/packages/etcd-v*.tar.gz -C "$SCRATCH/tarball" --strip-components 1
cp -L "$SCRATCH"/tarball/{castd,castctl,castutl,loadtest} "$ROOT"

in_root() { env -i /usr/sbin/chroot "$ROOT" "/$1" "${@:2}"; }

# serve SCHEME HOST FLAG...: starts the only member of a new cluster.
serve() {
    rm -rf "${ROOT:?}/data"
    env -i /usr/sbin/chroot "$ROOT" /castd --name m1 --data-dir /data --log-level warn \
        --{listen,advertise}-client-urls="$1://127.0.0.1:2379" --listen-peer-urls http://127.0.0.1:2380 \
        --initial-advertise-peer-urls "http://$2:2380" --initial-cluster m1=http://127.0.0.1:2380 "${@:3}" &
    SERVER=$!
    eventually in_root castctl --endpoints "$1://$2:2379" --insecure-skip-tls-verify put greeting hello
}

stop() {
    kill $SERVER
    wait $SERVER || [ $? = 143 ]
}

# Not even /proc, /dev or /tmp exists.
serve http 127.0.0.1
in_root loadtest run config-push --scale 10 --duration 1s
in_root castctl snapshot save /backup.db
stop
in_root castutl snapshot restore /backup.db --data-dir /restored
in_root castutl hashkv /backup.db
serve https 127.0.0.1 --auto-tls
stop
# The root has no CAs, and this member needs none.
scripts/certificates "$ROOT/certs" 127.0.0.1
serve http 127.0.0.1 --peer-cert-file /certs/server.pem --peer-key-file /certs/server-key.pem
stop

# A program that obeys this nsswitch.conf finds no name.
mkdir "$ROOT/etc"
echo 'hosts: foreign [!SUCCESS=return] myhostname' >"$ROOT/etc/nsswitch.conf"
# Only the second line of the name has the member's address.
printf '%s\n' '127.0.0.9 in-file.test' '127.0.0.1 in-file.test' >"$ROOT/etc/hosts"
printf '%s\n' 'nameserver 127.0.0.53' 'search cluster.test' >"$ROOT/etc/resolv.conf"
dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --no-resolv --no-hosts --bind-interfaces --listen-address 127.0.0.53 \
    --local=/test/ --host-record=in-dns.cluster.test,127.0.0.1 &
for host in in-file.test in-dns.cluster.test in-dns; do
    # The member starts only if its peer URL has the address in --initial-cluster.
    serve http $host
    in_root loadtest put --endpoints "http://$host:2379" --clients 1 --duration 100ms --warmup 0s
    stop
done
fails in_root castctl --endpoints unknown.test:2379 --command-timeout 1s get greeting

# Where DNS comes first, an outdated line of the file does no harm.
echo 'hosts: dns files' >"$ROOT/etc/nsswitch.conf"
echo '127.0.0.9 in-dns.cluster.test' >>"$ROOT/etc/hosts"
for host in in-dns.cluster.test in-file.test; do
    serve http $host
    stop
done

# A server listens on the first IPv4 address of a name. So further lines for localhost open no port to the network.
ip address add 10.0.0.1/32 dev lo
ip address add fd00::1/128 dev lo
printf '%s localhost\n' 10.0.0.1 fd00::1 127.0.0.1 ::1 ::ffff:127.0.0.1 >"$ROOT/etc/hosts"
env -i /usr/sbin/chroot "$ROOT" /castd --log-level warn &
SERVER=$!
port=3001
for proxy in gateway grpc-proxy; do
    in_root castd $proxy start --endpoints localhost:2379 --listen-addr localhost:$port &
    eventually in_root castctl --endpoints 127.0.0.1:$port put greeting hello
    port=$((port + 1))
done
[ "$(ss -Hlnt 'sport != 53' | awk '{ print $4 }' | sort | xargs)" = "$(echo 127.0.0.1:{2379,2380,3001,3002})" ]
stop

# In a comparison of peer URLs, a global IPv6 address comes before IPv4, and a private one after it.
ip address add 2001:db8::1/128 dev lo
printf '%s\n' '10.0.0.1 private.test global.test' 'fd00::1 private.test' '2001:db8::1 global.test' >"$ROOT/etc/hosts"
for pair in private.test=10.0.0.1 'global.test=[2001:db8::1]'; do
    in_root castutl snapshot restore /backup.db --data-dir "/${pair%=*}" \
        --initial-cluster "default=http://${pair%=*}:2380" --initial-advertise-peer-urls "http://${pair#*=}:2380"
done

# The profiler reads the program's own file, and writes a temporary one.
mkdir "$ROOT"/{proc,tmp}
mount -t proc proc "$ROOT/proc"
serve http 127.0.0.1 --enable-pprof
in_root loadtest put --duration 1m --rate 2000 >/dev/null &
curl -fsS --noproxy '*' -o "$SCRATCH/profile.gz" 'http://127.0.0.1:2379/debug/pprof/profile?seconds=3'
go tool pprof -top "$SCRATCH/profile.gz" >"$SCRATCH/profile"
grep castd_actors:: "$SCRATCH/profile"
# This caller is far from the code that runs, so the profiler has walked the stack.
grep start_thread "$SCRATCH/profile"

dpkg-deb --extract "$WORK"/packages/castd_*.deb "$SCRATCH/package"
diff -r "$SCRATCH"/{tarball,package/usr/share/doc/castd}/glibc
grep -q 'LESSER GENERAL PUBLIC LICENSE' "$SCRATCH/tarball/glibc/LGPL-2.1"
grep 'apt-get source [a-z-]*=[0-9]' "$SCRATCH/tarball/glibc/README.md"
