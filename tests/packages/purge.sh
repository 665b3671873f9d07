# shellcheck shell=bash
# apt refuses to purge etcd-server while /var/lib/etcd has castd's data, and only then.
: "${SCRATCH:?start this test with tests/packages/run}"
copy_machine
install -D -t "$ROOT/srv" "$WORK"/packages/castd_*.deb
echo 'APT::Get::Assume-Yes "true";' >"$ROOT/etc/apt/apt.conf.d/yes"
rm -rf "$ROOT"/{etc/apt/sources.list*,var/lib/man-db/auto-update}
home=$ROOT/var/lib/etcd saved=$ROOT/srv/saved

refuses() {
    fails inside "$@" &>"$SCRATCH/output"
    grep "follow 'Remove etcd'" "$SCRATCH/output"
}

# allows APT_ARGUMENT...: apt gets as far as dpkg, which it only prints.
allows() { inside apt -o Debug::pkgDPkgPM=true "$@" 2>&1 | grep 'bin/dpkg '; }

# keep_only PATH FILE: a copy of FILE at PATH becomes the only content of /var/lib/etcd.
keep_only() {
    find "$home" -mindepth 1 -delete
    install -D "$2" "$home/$1"
}

boot
manual INSTALL 'Debian package'
allows purge etcd-server
inside systemctl enable --now etcd
inside castctl --command-timeout 1m put greeting hello
allows purge etcd-server

manual INSTALL 'Replace etcd' 3
refuses apt purge etcd-server
refuses apt-get purge etcd-server
refuses apt remove --purge etcd-server
refuses apt -o apt::get::purge=yes install etcd-server-
refuses apt purge castd etcd-server
# Stands in for a program such as aptitude.
refuses apt -o Binary=other remove etcd-server
inside apt-mark auto etcd-server
refuses apt autoremove --purge
inside dpkg --set-selections <<<'etcd-server purge'
refuses apt-get dselect-upgrade
inside dpkg --set-selections <<<'etcd-server install'
allows remove etcd-server
allows remove --no-purge etcd-server
allows purge castd
[ "$(inside castctl --command-timeout 1m get greeting --print-value-only)" = hello ]

inside systemctl stop etcd
cp -a "$home/default" "$saved"
inside castutl export --in-place --data-dir /var/lib/etcd/default
allows purge etcd-server

segments=("$saved"/member/wal/*.wal)
keep_only "a separate log/${segments[0]##*/}" "${segments[0]}"
refuses apt purge etcd-server
keep_only .other/m1/member.old/snap/manifest "$saved/member/snap/manifest"
refuses apt purge etcd-server
keep_only default/manifest /etc/hosts
allows purge etcd-server
ln -s /srv/saved "$home/link"
refuses apt purge etcd-server
rm "$home/link"
inside mount --bind /srv/saved /var/lib/etcd/default
refuses apt purge etcd-server
inside umount /var/lib/etcd/default

rm -r "$home/default"
cp -a "$saved" "$home/default"
inside systemctl start etcd
inside systemd-run --unit archiver castctl archive run file:///srv/archive
eventually inside castctl archive verify file:///srv/archive
inside systemctl stop archiver etcd
rm -r "$home/default"
mv "$ROOT/srv/archive" "$home"
refuses apt purge etcd-server
rm -r "$home/archive"

# The data stays protected after both packages are removed.
cp -a "$saved" "$home/default"
inside systemctl disable etcd
inside apt remove etcd-server
refuses apt purge etcd-server
refuses apt purge '~c'
inside apt remove castd
refuses apt purge '~c'
mv "$ROOT"/{etc/apt,srv}/castd-refuse-purge
allows purge etcd-server
mv "$ROOT"/{srv,etc/apt}/castd-refuse-purge

manual INSTALL 'Remove etcd'
inside apt purge '~c'
diff -r "$saved" "$home/default"
fails compgen -G "$ROOT/etc/apt/*castd*"
fails compgen -G "$ROOT/etc/apt/apt.conf.d/*castd*"
