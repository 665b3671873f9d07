# shellcheck shell=bash
: "${SCRATCH:?start this test with tests/packages/run}"
copy_machine
boot
name=$(basename "$WORK"/packages/etcd-v3.*-linux-*.tar.gz .tar.gz)

# extract DIR FILE...
extract() {
    local files=("${@:2}")
    tar -xzf "$WORK/packages/$name.tar.gz" -C "$ROOT/$1" --strip-components=1 "${files[@]/#/$name/}"
}

# As installers do: only the files that they know from etcd's release.
extract /usr/local/bin etcd etcdctl etcdutl
inside systemd-run --unit plain --service-type notify /usr/local/bin/etcd --data-dir /run/data
inside /usr/local/bin/etcdctl put greeting hello
inside systemctl stop plain
inside etcdutl snapshot save --data-dir /run/data /run/backup.db

# With castd's names and the unit.
cp "$WORK"/packages/* "$ROOT/srv"
inside userdel etcd
for step in 1 2; do manual INSTALL Tarball $step; done
extract /srv completions/bash/castctl monitoring/castd-{alerts.yml,dashboard.json} kubernetes/castd-archive.yaml
inside loadtest --version
inside castutl snapshot restore /run/backup.db --data-dir /run/restored
inside chown -R etcd /run/restored
echo ETCD_DATA_DIR=/run/restored >"$ROOT/etc/default/etcd"
inside systemctl start castd
[ "$(eventually inside castctl get greeting --print-value-only)" = hello ]
