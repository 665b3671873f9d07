# shellcheck shell=bash
# docs/DEPLOY.md on three machines with systemd. Afterwards one member is replaced, and a fourth is added.
: "${SCRATCH:?start this test with tests/packages/run}"
. tests/packages/machines.sh
trap 'ssh 10.0.0.3 journalctl --no-pager --lines 12 --unit castd' EXIT

for step in {1..7}; do
    commands=$(manual_block sh DEPLOY 'Create the cluster' "$step")
    [ -n "$commands" ]
    eval "$commands" &>"$SCRATCH/output" || true
    cat "$SCRATCH/output"
    has_output DEPLOY 'Create the cluster' "$step"
done
"$PROGRAMS/castutl" snapshot status backup.db -w json | grep '"revision":2,'
fails ssh 10.0.0.1 'cd /etc/castd && curl --cacert peers/ca.pem --cert clients/client.pem --key clients/client-key.pem https://10.0.0.2:2380/version'

# The renewals of docs/SECURITY.md. The replaced member below starts with the new files.
cp certs/peers/server.pem old.pem
eval "$(grep -o 'rm certs/.* &&' docs/SECURITY.md) $(manual_block sh DEPLOY 'Create the cluster' 2)"
ssh 10.0.0.3 cat /etc/castd/peers/server.pem | fails cmp - old.pem
for dir in certs/*; do mv "$dir"/ca{,-old}.pem; done
eval "$(manual_block sh DEPLOY 'Create the cluster' 2)"
ssh 10.0.0.3 cat /etc/castd/peers/ca.pem | fails cmp - certs/peers/ca-old.pem

joins() {
    echo 'DAEMON_ARGS=join --endpoints https://10.0.0.1:2379,https://10.0.0.2:2379' | ssh "$1" tee -a /etc/default/etcd
    ssh "$1" systemctl enable --now castd
    eventually ssh "$1" curl -fsS http://127.0.0.1:2381/readyz
    [ "$(ctl --endpoints "https://$1:2379" get greeting --print-value-only)" = again ]
}

ssh 10.0.0.3 systemctl stop castd
ctl put greeting again
manual_block sh OPERATIONS 'Replace a member' 1 | ssh 10.0.0.3 bash -e
joins 10.0.0.3

m4=10.0.0.4
rm certs/*/server.pem
for step in 1 2 3 6; do
    eval "$(manual_block sh DEPLOY 'Create the cluster' "$step" | sed "s/m1 .*m3; do/m4; do/; s/m3 &&/m3 $m4 \&\&/")"
done
joins $m4
[ "$(ctl member list | grep -c 'started.*false$')" = 4 ]
