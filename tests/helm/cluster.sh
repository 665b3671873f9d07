# shellcheck shell=bash
# Starts a Kubernetes of one node, with all that docs/HELM.md takes for granted.

start_node 1
NODE=$SCRATCH/node1
mkdir "$NODE"/root/{.kube,packaging,scripts}
cp -a packaging/{helm,monitoring} "$NODE/root/packaging"
mkdir -p "$NODE"/root/{old,merge/templates}
git archive 2ac9ce22 packaging/{helm,monitoring} | tar -x -C "$NODE/root/old"
# This chart prints its values, and so merges files of values.
echo '{apiVersion: v2, name: merge, version: 1.0.0}' >"$NODE/root/merge/Chart.yaml"
echo '{{ toYaml .Values }}' >"$NODE/root/merge/templates/values.yaml"
cp scripts/certificates "$NODE/root/scripts"
cp target/reference/coredns/bin/coredns "$NODE/opt/node"

# The chart and its guide use programs that the stand-in for the base image lacks.
container=$(buildah from --pull-never castd)
buildah copy --quiet "$container" /usr/bin/{cat,cmp,mkdir,mv,rm,sleep} /usr/bin/
buildah commit --quiet --rm "$container" "docker-archive:$SCRATCH/member.tar:localhost/member:latest"
load_image 1 member registry.example.com/castd:{1,2}

# The node routes between its pods. This setting belongs to its network namespace.
nsenter --target "${NODE_PIDS[1]}" --net sysctl net.ipv4.ip_forward=1
mkdir "$NODE/opt/cni"
ln -s /usr/lib/cni "$NODE/opt/cni/bin"
cat >"$NODE/etc/cni/net.d/0-pods.conf" <<END
{"cniVersion": "0.3.1", "name": "pods", "type": "ptp",
 "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}
END

printf '%s\n' 'apiVersion: kubeadm.k8s.io/v1beta4' 'kind: ClusterConfiguration' >"$NODE/root/kubeadm.yaml"
complete_kubeadm_config
sed -i '/^kind: KubeletConfiguration/a clusterDNS: [10.0.0.1]' "$NODE/root/kubeadm.yaml"
on 1 kubeadm init --config kubeadm.yaml
cp "$NODE"/{etc/kubernetes/admin.conf,root/.kube/config}
on 1 kubectl taint node node1 node-role.kubernetes.io/control-plane-
on 1 kubectl label namespace default pod-security.kubernetes.io/enforce=restricted

# With the cache, the name of a restarted pod leads to its old address for a while.
cat >"$NODE/root/Corefile" <<END
. {
    bind 10.0.0.1
    kubernetes cluster.local in-addr.arpa {
        kubeconfig /root/.kube/config kubernetes-admin@kubernetes
        ttl 30
    }
    cache 30
}
END
on 1 setsid --fork coredns &>"$NODE/var/log/coredns.log"
echo 'nameserver 10.0.0.1' >"$NODE/etc/resolv.conf"
# With these zeros, kube-proxy changes no setting of the kernel.
on 1 setsid --fork kube-proxy --kubeconfig .kube/config --proxy-mode nftables --oom-score-adj 0 \
    --conntrack-{max-per-core,tcp-timeout-established,tcp-timeout-close-wait}=0 &>"$NODE/var/log/kube-proxy.log"
eventually on 1 curl -fsSm 5 --cacert /etc/kubernetes/pki/ca.crt https://kubernetes.default.svc.cluster.local/readyz

# Stands in for a storage class. No volume is bound twice.
for number in {1..24}; do
    mkdir -p "$NODE/volumes/$number"
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 8Gi}
  local: {path: /volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
done | on 1 kubectl create -f -
on 1 kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: castd-archive}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}
END
