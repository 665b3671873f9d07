# shellcheck shell=bash
: "${SCRATCH:?start this test with tests/packages/run}"
mount_copy /
cp "$WORK"/packages/castd_*.deb "$ROOT/run/castd.deb"
unit=/usr/lib/systemd/system/castd.service

# Beside a running etcd, which keeps its data and its settings.
printf '%s\n' ETCD_NAME=configured ETCD_DATA_DIR=/var/lib/etcd/package-test >"$ROOT/etc/default/etcd"
start_unit /lib/systemd/system/etcd.service
eventually inside /usr/bin/etcdctl put written by-etcd
inside dpkg --install /run/castd.deb
eventually inside castctl endpoint status | grep -F ', 3.4.'
[ "$(inside systemctl is-enabled castd)" = disabled ]
inside systemd-analyze security --offline=true --threshold=30 --no-pager $unit
inside loadtest --version
inside castutl version
inside bash -c '. /usr/share/bash-completion/completions/castctl && complete -p castctl'
ls "$ROOT"/usr/share/{zsh/vendor-completions/_castutl,fish/vendor_completions.d/castutl.fish}
ls "$ROOT"/usr/share/castd/castd-{alerts.yml,dashboard.json}

# The unit continues as the same member.
stop
start_unit $unit
[ "$(eventually inside castctl get written --print-value-only)" = by-etcd ]
eventually inside castctl member list | grep configured
stop
inside dpkg --purge castd
[ ! -e "$ROOT/usr/bin/castd" ]
[ -d "$ROOT/var/lib/etcd/package-test/member" ]

# On a system without etcd.
inside dpkg --purge --force-depends etcd-server
fails inside id etcd
inside dpkg --install /run/castd.deb
fails inside castd health
start_unit $unit
eventually inside castctl put greeting hello
[ "$(inside stat -c '%U %a' /var/lib/etcd/default)" = 'etcd 700' ]
