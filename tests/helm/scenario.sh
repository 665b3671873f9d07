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

# guide HEADING [STEP]: runs the commands, and checks their output.
guide() {
    local commands
    echo "==== $SECONDS s: $*"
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

guide Upgrade 2
expect_members 5 1
[ "$(kubectl get pods -l castd-member -o 'jsonpath={..containers[0].image}' | xargs -n1 | uniq)" = registry.example.com/castd:2 ]

for step in 1 2; do guide Shrink $step; done
touch "$SCRATCH/stop"
wait "${writers[@]}"
expect_members 4 1
eventually is_archived "key/$(tail -1 "$SCRATCH/acknowledged")"

# Only castd-0 survives, and it has no quorum.
kubectl delete {pvc/data-,pod/}castd-{1..3}
guide 'Restore a lost cluster' 1
guide 'Restore a lost cluster' 2
for pod in castd-{0..2}; do eventually has_logged "$pod" 'waiting to join the cluster'; done
for step in 3 4; do guide 'Restore a lost cluster' $step; done
expect_members 3 0
client castd auth status | grep -F 'Authentication Status: true'

# The same guide for a single voter.
single=(-e 's/voters.count=3/voters.count=1/' -e 's/castd-{0,1,2}/castd-0/')
on 1 bash -ec "$(manual_block sh HELM 'Restore a lost cluster' 2 | sed "${single[@]}")"
eventually has_logged castd-0 'waiting for a restore'
for step in 3 4; do on 1 bash -ec "$(manual_block sh HELM 'Restore a lost cluster' $step | sed "${single[@]}")"; done
expect_members 1 0
echo "==== passed in $SECONDS s, with $(wc -l <"$SCRATCH/acknowledged") acknowledged writes"
