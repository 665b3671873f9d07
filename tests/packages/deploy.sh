# shellcheck shell=bash
# docs/DEPLOY.md on three machines with systemd. Afterwards one of them loses its data, and is replaced.
: "${SCRATCH:?start this test with tests/packages/run}"
. tests/packages/three-machines.sh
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
mv certs/peers/ca.pem old.pem
rm certs/clients/ca.pem
eval "$(manual_block sh DEPLOY 'Create the cluster' 2)"
ssh 10.0.0.3 cat /etc/castd/peers/ca.pem | fails cmp - old.pem

ssh 10.0.0.3 systemctl stop castd
ctl put greeting again
manual_block sh OPERATIONS 'Replace a member' 1 | ssh 10.0.0.3 bash -e
echo 'DAEMON_ARGS=join --endpoints https://10.0.0.1:2379,https://10.0.0.2:2379' | ssh 10.0.0.3 tee -a /etc/default/etcd
ssh 10.0.0.3 systemctl start castd
eventually ssh 10.0.0.3 curl -fsS http://127.0.0.1:2381/readyz
[ "$(ctl --endpoints https://10.0.0.3:2379 get greeting --print-value-only)" = again ]
