# shellcheck shell=bash
# A cluster whose manifest was edited by hand is repaired. A node that joins afterwards runs castd.
# Then both nodes stop, and move to an etcd that is older than the cluster version.

set_manifest_image() { on 1 sed -i "s|image: .*|image: $1|" /etc/kubernetes/manifests/etcd.yaml; }

start_node 1
init_with_etcd
add_object 1 on-etcd
set_manifest_image localhost/castd:latest
eventually has_pod 1 etcd localhost/castd:latest
eventually guide 1 'Check a node'
add_object 1 on-castd

serials=$(certificate_serials 1)
on 1 kubeadm upgrade apply --yes v1.34.3 --etcd-upgrade=false
[ "$(certificate_serials 1)" = "$serials" ]

pid=$(member_pid 1)
guide_renews 1 'Renew the certificates' 1
guide 1 'Renew the certificates' 2
[ "$(member_pid 1)" = "$pid" ]

# etcd starts on castd's files, and leaves an empty database.
on 1 test ! -e /var/lib/etcd/member/snap/db
set_manifest_image localhost/k8s/etcd:3.6.5-0
eventually on 1 test -e /var/lib/etcd/member/snap/db
eventually fails member_pid 1

heading='Repair a manifest that was edited by hand'
guide 1 'Renew the certificates' 1
guide 1 "$heading" 2
expect_castd 1
guide 1 "$heading" 3

start_node 2
join_node 2
expect_castd 2
expect_voters 2
expect_objects 1 2

in_shell 1 'castctl upgrade 3.7'
heading='Move back to etcd'
guide 1 "$heading" 1
for node in 1 2; do guide $node "$heading" 2; done
fails guide 1 "$heading" 3
for node in 1 2; do guide $node "$heading" 4; done
for node in 1 2; do guide $node 'If the versions differ'; done
for node in 1 2; do guide $node "$heading" 6; done
eventually guide 1 "$heading" 7
for node in 1 2; do expect_etcd $node; done
expect_objects 1 2
