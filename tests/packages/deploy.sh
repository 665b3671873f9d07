# shellcheck shell=bash
# docs/DEPLOY.md on machines with systemd and host names: from a failed first start to the restore of a scheduled backup.
: "${SCRATCH:?start this test with tests/packages/run}"
. tests/packages/machines.sh
EDIT='s/10\.0\.0\.([1-4])/db\1.test/g'

query() { curl -fsS 127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" | grep -F '"value"'; }

# One machine has run alone before.
guide 'Create the cluster' 1 2
ssh db3.test systemctl start castd
guide 'Create the cluster' 3 4
guide 'Begin again' 2
echo ETCD_DATA_DIR=/var/lib/etcd/other >settings-m1
guide 'Create the cluster' {3..9}
ssh db1.test journalctl --unit castd >journal
grep -q "ready to serve" journal
fails grep "unrecognized environment" journal
fails ssh db1.test 'setpriv --reuid nobody --regid nogroup --clear-groups find /etc/default/etcd /etc/castd/*/*key.pem /var/backups/castd -readable | grep .'
fails curl --cacert certs/peers/ca.pem --cert certs/clients/root.pem --key certs/clients/root-key.pem https://db2.test:2380/version

# A second directory with the same addresses does not take the machines over.
mkdir ../second
cp -a machines scripts settings docs ../second
(cd ../second && fails guide 'Create the cluster' 3 && fails copy_settings && fails ctl member list && fails in_data db1.test true)
(cd ../second && fails guide 'Begin again' 2 && ls settings)
grep 'of another cluster' "$SCRATCH/output"

echo 'global: {scrape_interval: 2s, evaluation_interval: 1s}' >>prometheus.yml
sed -Ei 's/for: [0-9]+m/for: 0s/' castd-alerts.yml
"$REFERENCE/prometheus/usr/bin/prometheus" --config.file prometheus.yml --storage.tsdb.path data --web.listen-address 127.0.0.1:9090 &>prometheus.log &
prometheus=$!

guide 'Add an application' 1 2
EDIT="$EDIT; s/shop/mail/g" guide 'Add an application' 1 2
fails as certs/clients/shop get /mail/greeting
cp -a certs old
guide 'Renew the CAs' 1
guide 'Renew the certificates' 1 2
for file in ca server; do ssh db3.test cat /etc/castd/peers/$file.pem | fails cmp - old/peers/$file.pem; done
for number in 1 2 3; do connects old/clients/shop "db$number.test"; done
guide 'Revoke an application' 1 2
# An older copy of the directory does not undo the revocation, and can revoke a newer certificate.
cp -a certs/clients newer
cp -aT old certs
fails copy_certificates
scripts/certificates certs/clients --revoke root
copy_certificates
fails connects newer/root db1.test
for number in 1 2 3; do
    fails connects old/clients/shop "db$number.test"
    connects old/clients/mail "db$number.test"
done

echo ETCD_QUOTA_BACKEND_BYTES=4000000000 >>settings
echo ETCD_MISTYPED=1 >settings-m3
manual_block sh OPERATIONS 'Move the WAL to another disk' 1 | ssh db3.test bash -e
echo ETCD_WAL_DIR=/srv/wal/castd >>settings-m3
copy_settings
ssh db3.test systemctl start castd
eventually ctl endpoint health --cluster
guide 'Change a setting' 2
grep ETCD_MISTYPED "$SCRATCH/output"
eventually query 'count(etcd_server_quota_backend_bytes == 4e9) == 3'
manual_block sh ARCHIVE 'Run it as a service' | sed 's/sudo //' | ssh db2.test bash -e
eventually ssh db2.test castctl archive verify file:///var/lib/castd-archive/main
ssh db2.test systemctl disable --now castd-archive
guide Upgrade 2 3

# The timer takes the backup that is restored below, and deletes the old one.
ssh db1.test 'touch -d "8 days ago" /var/backups/castd/* &&
    sed -i "s/^Randomized.*/OnActiveSec=0\nAccuracySec=1ms/" /etc/systemd/system/castd-backup.timer &&
    systemctl daemon-reload && systemctl restart castd-backup.timer'
eventually ssh db1.test '! find /var/backups/castd -type f -mtime +1 | grep .'
as certs/clients/mail put /mail/greeting later

ssh db3.test 'systemctl stop castd && mv /srv/wal/castd/* /var/lib/etcd/default/member'
manual_block sh OPERATIONS 'Replace a member' 1 | ssh db3.test bash -e
EDIT='s/10.0.0.4/db3.test/' new=db3.test guide 'Add or replace a machine' 4
EDIT='s/10.0.0.4/db3.test/' new=db3.test eventually guide 'Add or replace a machine' 5

# A machine is lost, together with its target.
eventually query 'absent(ALERTS{severity="critical", alertname!~"CastdSlow.*"}) and on () sum(up) == 3'
sed -i 's/"db3.test:2381",//' prometheus.yml
kill -HUP $prometheus
eventually query 'count(up) == 2'
ip link set m3 down
eventually query 'ALERTS{alertname="CastdPeerUnreachable", alertstate="firing"}'
sed -i s/3/4/g machines
. scripts/deploy.sh
eventually guide 'Add or replace a machine' 2
guide 'Add or replace a machine' 3 4
eventually guide 'Add or replace a machine' 5
eventually query 'absent(ALERTS{alertname="CastdPeerUnreachable"})'
[ "$(ctl member list | grep -c 'started.*false$')" = 3 ]

cluster_id=$(ctl endpoint status -w fields | grep ClusterID)
for host in db{2,4}.test; do ssh "$host" 'systemctl stop castd && rm -r /var/lib/etcd/default'; done
echo ETCD_SERVE_AS_LEARNER=true >settings-m4
guide 'Restore from a backup' 4 5
[ "$(stat -c %a backup.db)" = 600 ]
fails guide 'Restore from a backup' 6
rm settings-m4
# A repeated last step does no harm.
guide 'Restore from a backup' 4 5 6 6
[ "$(as certs/clients/mail get /mail/greeting --print-value-only)" = hello ]
[ "$(ctl endpoint status -w fields | grep ClusterID)" != "$cluster_id" ]
fails as certs/clients/mail get /shop/greeting
fails connects old/clients/shop db4.test
