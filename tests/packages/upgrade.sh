# shellcheck shell=bash
# Upgrades a package with the server, unit and scripts of the last release.
: "${SCRATCH:?start this test with tests/packages/run}"
copy_machine
install -D -t "$ROOT/srv" "$WORK"/packages/castd_*.deb
echo 'APT::Get::Assume-Yes "true";' >"$ROOT/etc/apt/apt.conf.d/yes"
rm -rf "$ROOT"/{etc/apt/sources.list*,var/lib/man-db/auto-update}
release=2ac9ce22 old=$SCRATCH/old

dpkg-deb --raw-extract "$WORK"/packages/castd_*.deb "$old"
install --strip "$REFERENCE/castd-$release" "$old/usr/bin/castd"
git show "$release:packaging/castd.service" >"$old/usr/lib/systemd/system/castd.service"
for script in postinst prerm; do git show "$release:packaging/debian/$script" >"$old/DEBIAN/$script"; done
sed -i 's/^Version: .*/Version: 0.1.0-1/' "$old/DEBIAN/control"
dpkg-deb -Znone --build "$old" "$ROOT/srv/old.deb"

boot
inside dpkg --purge etcd-server
inside dpkg --install old.deb
manual INSTALL 'Start a new member'
inside castctl --command-timeout 1m put before value
manual INSTALL 'Upgrade the package'
[ "$(inside castctl --command-timeout 1m get before --print-value-only)" = value ]
inside castctl --command-timeout 1m put after value
inside cmp /usr/bin/castd "/proc/$(inside pgrep -x castd)/exe"
cmp "$ROOT/usr/bin/castd" <(dpkg-deb --fsys-tarfile "$WORK"/packages/castd_*.deb | tar -xO ./usr/bin/castd)
