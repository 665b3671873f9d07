# shellcheck shell=bash
# A cluster starts on castd, gets an archiver and a new tag, is restored from the archive, and moves to an older etcd.

# The archive has a Secret with this name.
is_archived() {
    on 1 castctl history "/registry/secrets/default/$1" --keys-only \
        --archive file:///var/lib/castd-archive/main --key-file /etc/kubernetes/castd-archive.key | grep "default/$1"
}

for node in 1 2; do start_node $node; done
guide 1 'Start a new cluster' 1
complete_kubeadm_config
guide 1 'Start a new cluster' 2
expect_castd 1
add_object 1 before-join
join_node 2
expect_castd 2
expect_voters 2

on 1 mkdir /var/lib/castd-archive
cp packaging/kubernetes/castd-archive.yaml "$SCRATCH/node1/root"
for step in 2 3; do guide 1 'Run the archiver' $step; done
eventually guide 1 'Run the archiver' 4
on 1 curl -fsS http://127.0.0.1:2389/metrics | grep ^castd_archive_revision
archiver=$(on 1 pgrep -x castctl)

NEW_TAG=3.7.1-1 guide 1 'Upgrade castd' 2
for node in 1 2; do
    guide_renews $node 'Upgrade castd' 3
    expect_castd $node 3.7.1-1
done
# kubeadm skips a lower tag.
guide 1 'Upgrade castd' 2
on 1 kubeadm upgrade node phase control-plane
on 1 grep 'image: .*:3.7.1-1' /etc/kubernetes/manifests/etcd.yaml

# The archiver has kept running, and sees its renewed certificate.
on 1 cmp "/proc/$archiver/root/keys/client.crt" /etc/kubernetes/pki/etcd/healthcheck-client.crt
add_object 2 after-base
eventually is_archived after-base

# Node 1 keeps its old data, and node 2 has lost it.
heading='Restore the cluster'
for node in 1 2; do guide $node "$heading" 1; done
on 2 rm -r /var/lib/etcd
guide 1 "$heading" 2
cp "$SCRATCH"/node{1,2}/root/restore.db
start=$(date +%s)0000
for node in 1 2; do EDIT="1i token=first start=$start" guide $node "$heading" 3; done
on 1 test -d /var/lib/etcd/member.~1~
guide 1 "$heading" 4
for node in 1 2; do guide $node "$heading" 5; done
for node in 1 2; do expect_castd $node 3.7.1-1; done
expect_voters 2
eventually guide 1 'Run the archiver' 4
add_object 2 restored
expect_objects 1 2
(($(kubectl_on 1 get secret restored -o jsonpath='{.metadata.resourceVersion}') > 1000000000))
eventually is_archived restored
# The controllers work again.
kubectl_on 1 create namespace restored
eventually kubectl_on 2 -n restored get serviceaccount default

# A deleted namespace comes back.
# move_controller_manager NODE DIRECTORY: runs the page's command that moves the manifest to this directory.
move_controller_manager() {
    local command
    command=$(grep -oP "mv \S+/kube-controller-manager.yaml $2(?=\x60)" docs/KUBERNETES.md)
    in_shell "$1" "$command"
}
shop_uids() { kubectl_on 2 -n shop get deployments,replicasets -o jsonpath='{.items[*].metadata.uid}'; }
has_pod() { kubectl_on 2 -n shop get pods -o name | grep web; }
kubectl_on 1 create namespace shop
kubectl_on 1 -n shop create deployment web --image localhost/web
eventually has_pod
uids=$(shop_uids)
kubectl_on 1 delete namespace shop --wait=false
eventually fails kubectl_on 1 get namespace shop
for node in 1 2; do move_controller_manager $node /etc/kubernetes; done
for node in 1 2; do eventually fails on $node pidof kube-controller-manager; done
in_shell 1 "$(manual_block sh KUBERNETES 'I deleted objects' 4 | sed 's|--archive|--key-file /etc/kubernetes/castd-archive.key &|')"
for node in 1 2; do move_controller_manager $node /etc/kubernetes/manifests; done
eventually has_pod
[ "$(shop_uids)" = "$uids" ]

heading='Move back to etcd'
guide 1 "$heading" 1
for node in 1 2; do guide $node "$heading" 2; done
fails guide 1 "$heading" 3
grep -F 'cluster_version="3.7"' "$SCRATCH/output"
in_shell 1 "$(grep -oP 'castctl downgrade enable [\d.]+' docs/MIGRATION.md)"
for node in 1 2; do eventually guide $node "$heading" 3; done
for node in 1 2; do
    for step in 4 5 6; do guide $node "$heading" $step; done
    eventually guide $node "$heading" 7
    expect_etcd $node
done
add_object 1 on-etcd
expect_objects 1 2
eventually is_archived on-etcd
