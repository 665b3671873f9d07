# shellcheck shell=bash
# Two nodes move from etcd to castd, upgrade Kubernetes, and move back, one node at a time.

for node in 1 2; do start_node $node; done
init_with_etcd
join_node 2
for node in 1 2; do expect_etcd $node; done
add_object 1 on-etcd

heading='Move a cluster from etcd'
guide 1 "$heading" 1
for node in 1 2; do guide $node "$heading" 2; done
guide 1 "$heading" 3
for node in 1 2; do
    guide_renews $node "$heading" 4
    expect_castd $node
    add_object $node moved-$node
    expect_objects 1 2
done

# kubeadm renews the certificates and restarts the member, although node 1's manifest stays the same.
heading='Upgrade Kubernetes'
on 1 cp /etc/kubernetes/manifests/etcd.yaml before.yaml
pid=$(member_pid 1)
guide_renews 1 "$heading" 1
on 1 diff /etc/kubernetes/manifests/etcd.yaml before.yaml
[ "$(member_pid 1)" != "$pid" ]
eventually has_pod 1 kube-apiserver localhost/k8s/kube-apiserver:v1.34.3
guide_renews 2 "$heading" 2
eventually has_pod 2 kube-apiserver localhost/k8s/kube-apiserver:v1.34.3
for node in 1 2; do
    guide $node "$heading" 3
    expect_castd $node
done

heading='Move back to etcd'
guide 1 "$heading" 1
for node in 1 2; do guide $node "$heading" 2; done
guide 1 "$heading" 3
for node in 1 2; do
    for step in 4 5 6; do guide $node "$heading" $step; done
    eventually guide $node "$heading" 7
    expect_etcd $node
    add_object $node returned-$node
    expect_objects 1 2
done
expect_voters 2
