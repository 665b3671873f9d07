# shellcheck shell=bash
# The life of a member under systemd, with the commands of the manual.
: "${SCRATCH:?start this test with tests/packages/run}"
copy_machine
install -D -t "$ROOT/srv" "$WORK"/packages/castd_*.deb
echo 'APT::Get::Assume-Yes "true";' >"$ROOT/etc/apt/apt.conf.d/yes"
rm -rf "$ROOT"/{etc/apt/sources.list*,var/lib/man-db/auto-update}
units=$ROOT/etc/systemd/system settings=$ROOT/etc/default/etcd data=$ROOT/var/lib/etcd/default
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
trap 'inside journalctl --no-pager --lines 12 --unit castd --unit etcd' EXIT

# serves PROGRAM: that program runs, has all keys so far, and takes another one.
keys=0
serves() {
    inside pgrep -x "$1"
    [ "$(inside castctl --command-timeout 1m get step/ --prefix --print-value-only | wc -w)" = $keys ]
    inside castctl --command-timeout 1m put "step/$((++keys))" value
}

# drop_in UNIT LINE...
drop_in() {
    printf '%s\n' '[Service]' "${@:2}" | install -D -m 644 /dev/stdin "$units/$1.service.d/test.conf"
    inside systemctl daemon-reload
}

# The address of the manual's member, in the test's own network.
ip address add 10.0.0.1/32 dev lo
printf '%s\n' ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 ETCD_ADVERTISE_CLIENT_URLS=http://10.0.0.1:2379 \
    ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS=http://10.0.0.1:2380 ETCD_NAME=m1 >"$settings"
printf '%s\n' '[Unit]' {Requires,After}=etcd.service '[Service]' 'ExecStart=/bin/sleep infinity' \
    '[Install]' WantedBy=multi-user.target >"$units/dependent.service"
boot
inside systemctl enable --now etcd dependent

manual INSTALL 'Debian package'
serves etcd
[ "$(inside systemctl is-enabled castd)" = disabled ]
[ "$(inside dpkg-query --show castd | cut -f2)" = "$version-1" ]
for program in castd castctl castutl loadtest; do inside $program --version | grep -F " $version"; done
inside bash -c '. /usr/share/bash-completion/completions/castctl && complete -p castctl'
ls "$ROOT"/usr/share/{zsh/vendor-completions/_castutl,fish/vendor_completions.d/castutl.fish}
ls "$ROOT"/usr/share/castd/{castd-{alerts.yml,dashboard.json,archive.yaml},scripts/reset-reclaim-policies}

# The drop-in needs a capability, and root for its command.
drop_in etcd AmbientCapabilities=CAP_NET_BIND_SERVICE Environment=ETCD_LISTEN_METRICS_URLS=http://127.0.0.1:81 \
    'ExecStartPre=/bin/touch /srv/prepared'
for step in 2 3; do manual INSTALL 'Replace etcd' $step; done
serves castd
inside castd health http://127.0.0.1:81
inside systemctl is-active dependent
inside systemctl restart dependent
manual INSTALL 'Return to etcd'
serves etcd
inside systemctl is-active dependent

# The same drop-in in castd's own unit. Each rename takes a second, so the conversion outlasts the timeout.
inside systemctl stop etcd
install -D -m 644 "$units/etcd.service.d/test.conf" "$units/castd.service.d/of-etcd.conf"
drop_in castd TimeoutStartSec=5s Restart=no ExecStart= \
    'ExecStart=/usr/bin/strace -Df -o /dev/null --trace=/^rename --inject=/^rename:delay_enter=1s /usr/bin/castd'
inside systemctl start castd
serves castd
manual INSTALL 'Return to etcd'
serves etcd
drop_in castd

for step in 2 3; do manual INSTALL 'Replace etcd' $step; done
fails inside apt purge etcd-server
manual INSTALL 'Remove etcd'
inside apt purge '~c'
serves castd
shut_down
boot
serves castd
inside systemctl is-active dependent

manual ARCHIVE 'Run it as a service'
eventually inside castctl archive verify file:///var/lib/castd-archive/main
inside systemctl disable --now castd-archive

# The manual restores one of three members. It has no quorum, and the boot still ends.
manual OPERATIONS 'Back up'
inside systemctl disable --now etcd dependent
inside systemctl enable castd
rm -r "$data"
EDIT="1i token=first start=$(date +%s)0000" manual OPERATIONS 'Restore a lost cluster' 3
shut_down
printf '%s\n' '[Manager]' DefaultTimeoutStartSec=10s >"$ROOT/etc/systemd/system.conf"
boot
fails inside systemctl is-active castd
rm "$ROOT/etc/systemd/system.conf"
drop_in castd Environment=ETCD_FORCE_NEW_CLUSTER=true
inside systemctl restart castd
serves castd

# A full store, first with its newest revision compacted already.
drop_in castd Environment=ETCD_QUOTA_BACKEND_BYTES=3000000
inside systemctl restart castd
for is_compacted in true false; do
    while head -c 500000 /dev/zero | inside castctl put large; do :; done
    eventually inside sh -c 'castctl alarm list | grep NOSPACE'
    if $is_compacted; then inside castctl compact "$(inside castctl get none -w fields | sed -n 's/"Revision" : //p')"; fi
    manual OPERATIONS 'Recover from a full store' 3
    serves castd
done

drop_in castd User=root
inside systemctl restart castd
serves castd
drop_in castd
manual INSTALL 'Remove castd'
inside apt purge '~c'
fails inside pgrep -x castd
ls "$data/member/snap/manifest" "$settings"

# This package on a machine without etcd.
inside userdel etcd
rm -r "$ROOT/var/lib/etcd" "$settings" "$units/castd.service.d"
manual INSTALL 'Debian package'
fails inside castd health
manual INSTALL 'Start a new member'
[ "$(inside stat -c '%U %a' /var/lib/etcd/default)" = 'etcd 700' ]
