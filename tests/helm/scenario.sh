# shellcheck shell=bash
# The life of a release under writes. Runs as the first process of its namespaces.
set -Eeuo pipefail
export TIMEOUT_SECONDS=600 POLL_SECONDS=2
trap 'echo "failed: $BASH_COMMAND, in ${BASH_SOURCE[*]} at lines $LINENO ${BASH_LINENO[*]}" >&2' ERR

. tests/packages/common.sh
. tests/packages/build-image.sh
. tests/kubeadm/cgroups.sh
. tests/kubeadm/images.sh
. tests/kubeadm/nodes.sh
trap 'print_node_logs >target/helm/node.log; kubectl_on 1 get pods,pvc' EXIT
. tests/helm/cluster.sh

kubectl() { kubectl_on 1 "$@"; }

# guide HEADING [STEP]: adds the values to castd.yaml, runs the commands, and checks their output.
guide() {
    local commands
    echo "==== $SECONDS s: $*"
    manual_block yaml HELM "$@" >"$NODE/root/step.yaml"
    [ ! -s "$NODE/root/step.yaml" ] || on 1 bash -ec 'helm template merge -f castd.yaml -f step.yaml >merged.yaml; mv merged.yaml castd.yaml'
    commands=$(manual_block sh HELM "$@")
    on 1 bash -ec "${commands:?}" 2>&1 | tee "$SCRATCH/output" || return
    has_output HELM "$@"
}

# client HOST ARGUMENT...: castctl as root, through a Service.
client() {
    on 1 castctl --endpoints "https://$1.default.svc.cluster.local:2379" \
        --cacert certs/server/ca.pem --cert certs/server/root.pem --key certs/server/root-key.pem "${@:2}"
}

# write SERVICE: a few puts a second.
write() {
    local number
    for number in {1..20000}; do
        [ ! -e "$SCRATCH/stop" ] || break
        if client "$1" put "key/$1/$number" "$1/$number" &>>"$NODE/var/log/writes.log"; then
            echo "$1/$number" >>"$SCRATCH/acknowledged"
        else
            echo "put $1/$number failed at $SECONDS s"
        fi
        sleep 0.25
    done
}

has_new_writes() { (($(wc -l <"$SCRATCH/acknowledged") > $(wc -l <"$SCRATCH/expected"))); }

save_values() { client "$1.castd-members" get key/ --prefix --print-value-only | sort >"$SCRATCH/values"; }

# expect_members VOTERS REPLICAS: each of them has all acknowledged writes, and writes go on.
expect_members() {
    local pod
    eventually guide 'Check the cluster'
    [ "$(grep -c ', false$' "$SCRATCH/output" || true) $(grep -c ', true$' "$SCRATCH/output" || true)" = "$*" ]
    sort "$SCRATCH/acknowledged" >"$SCRATCH/expected"
    for pod in $(seq -f castd-%g 0 $(($1 - 1))) $(seq -f castd-replica-%g 0 $(($2 - 1))); do
        eventually save_values "$pod"
        comm -23 "$SCRATCH"/{expected,values} | diff /dev/null -
    done
    kubectl get pods -l castd-member -o 'jsonpath={..restartCount}' | grep -x '[0 ]*'
    [ -e "$SCRATCH/stop" ] || eventually has_new_writes
}

member_id() { kubectl exec castd-0 -- castctl member list | grep ", $1," | cut -d, -f1; }

has_logged() { [[ $(kubectl logs "$1") == *"$2"* ]]; }

is_archived() { kubectl exec deployment/castd-archiver -- castctl history "$1" --archive file:///archive/main | grep -F "$1"; }

guide Install 2
# Six members must fit on one small node.
printf '%s: {spread: {required: false}, resources: {requests: {memory: 128Mi}}}\n' voters replicas >>"$NODE/root/castd.yaml"
for step in 1 2; do guide 'Use TLS' $step; done
on 1 helm install castd packaging/helm -f castd.yaml --set founders=3,image=registry.example.com/mistyped:1
kubectl wait --for create pvc/data-castd-2
guide 'Begin again' 1
# The release begins with the chart of castd 0.6.0, and without a policy.
sed -i '/^networkPolicy:/,+1d' "$NODE/root/castd.yaml"
EDIT='s,packaging/helm,old/&,'
guide Install 4
touch "$SCRATCH/acknowledged"
write castd &
writers=($!)
guide 'Turn founding off' 1
expect_members 3 0

# Founding has also ended for a pod that was created with it.
kubectl exec castd-2 -- sh -c 'kill 1' || true
eventually has_logged castd-2 '"castd","join"'

for step in 1 3; do guide 'Add users' $step; done
for step in 1 2; do guide 'Run the archiver' $step; done
eventually guide 'Run the archiver' 3
expect_members 3 0

EDIT=
images() { kubectl get pods -l castd-member -o 'jsonpath={..containers[0].image}' | sed 's,registry.example.com/,,g'; }
rm "$NODE/root/castd.yaml"
guide Upgrade 1
guide 'Back up'
on 1 castutl snapshot status backup.db
# A rollout is stuck, and another pod is lost.
on 1 helm upgrade castd packaging/helm -f castd.yaml --set canary=true,image=registry.example.com/mistyped:1
has_images() { [ "$(images)" = "$*" ]; }
eventually has_images castd:1 castd:1 mistyped:1
kubectl delete pod castd-1
eventually has_images castd:1 castd:1 mistyped:1
guide Upgrade 3
has_images castd:1 castd:1 castd:2
guide Upgrade 4
has_images castd:2 castd:2 castd:2
guide 'Limit the network'
expect_members 3 0

old_id=$(member_id castd-1)
guide 'Replace a lost volume' 1
eventually guide 'Replace a lost volume' 2
expect_members 3 0
new_id=$(member_id castd-1)
[ "$new_id" != "$old_id" ]

guide Grow 1
expect_members 5 0

guide 'Add replicas' 1
write castd-replica &
writers+=($!)
eventually grep -q replica "$SCRATCH/acknowledged"
expect_members 5 1
kubectl wait pdb/castd --for 'jsonpath={.status.expectedPods}=5'

eventually guide Shrink 1
guide Shrink 2
# Until it is deleted, the pod of the removed member may restart.
kubectl wait --for delete pod/castd-4 --timeout 2m
touch "$SCRATCH/stop"
wait "${writers[@]}"
expect_members 4 1
eventually is_archived "key/$(tail -1 "$SCRATCH/acknowledged")"

# Only castd-0 survives, and it has no quorum.
kubectl delete {pvc/data-,pod/}castd-{1..3}
guide 'Restore a lost cluster' 1
on 1 mv backup.db survivor.db
kubectl delete pod -l app.kubernetes.io/component=archiver
guide 'Restore from the archiver' 1
guide 'Restore a lost cluster' 2
for pod in castd-{0..2}; do eventually has_logged "$pod" 'waiting to join the cluster'; done
for step in 3 4; do guide 'Restore a lost cluster' $step; done
expect_members 3 0
client castd auth status | grep -F 'Authentication Status: true'
guide 'Restore a lost cluster' 5
expect_members 4 1
EDIT=s/main/restored/ eventually guide 'Run the archiver' 3

# The same guide for a single voter, with the survivor's data.
on 1 mv survivor.db backup.db
EDIT='s/voters.count=3/voters.count=1/; s/castd-\{0,1,2\}/castd-0/; /castd-[12] is/d'
guide 'Restore a lost cluster' 2
eventually has_logged castd-0 'waiting for a restore'
for step in 3 4; do guide 'Restore a lost cluster' $step; done
expect_members 1 0
echo "==== passed in $SECONDS s, with $(wc -l <"$SCRATCH/acknowledged") acknowledged writes"
