# shellcheck shell=bash
: "${SCRATCH:?start this test with tests/packages/run}"
mount_copy /
name=$(basename "$WORK"/packages/etcd-v3.*-linux-*.tar.gz .tar.gz)

# extract DIR FILE...
extract() {
    local files=("${@:2}")
    tar -xzf "$WORK/packages/$name.tar.gz" -C "$ROOT/$1" --strip-components=1 "${files[@]/#/$name/}"
}

# As installers do: only the files that they know from etcd's release.
extract /usr/local/bin etcd etcdctl etcdutl
enter /usr/local/bin/etcd --data-dir /run/data &
eventually inside /usr/local/bin/etcdctl put greeting hello
stop
inside etcdutl snapshot save --data-dir /run/data /run/backup.db

# With castd's names and the unit.
extract /usr/local/bin castd castctl castutl loadtest
extract /run castd.service completions/bash/castctl monitoring/castd-{alerts.yml,dashboard.json}
inside loadtest --version
inside castutl snapshot restore /run/backup.db --data-dir /run/restored
inside chown -R etcd /run/restored
echo ETCD_DATA_DIR=/run/restored >"$ROOT/etc/default/etcd"
start_unit /run/castd.service
[ "$(eventually inside castctl get greeting --print-value-only)" = hello ]
