# shellcheck shell=bash
# Nodes with containerd, ready for kubeadm. Node N is named nodeN and has the address 10.0.0.N. No route leaves their bridge.

NODE_PIDS=()
NODE_ENVIRONMENT=(HOME=/root PATH=/opt/node:/opt/castd:/opt/kubernetes:/opt/containerd:/opt/runc:/usr/sbin:/usr/bin)
ip link add nodes up type bridge
ip address add 10.0.0.254/24 dev nodes

# on NODE COMMAND...: runs a command in the node's /root.
on() {
    timeout 1200 nsenter --target "${NODE_PIDS[$1]}" --mount --net --pid --uts --ipc --root --wd \
        env -i --chdir /root "${NODE_ENVIRONMENT[@]}" "${@:2}"
}

# kubectl_on NODE ARGUMENT...
kubectl_on() { on "$1" kubectl --kubeconfig /etc/kubernetes/admin.conf --request-timeout 30s "${@:2}"; }

start_node() {
    local root=$SCRATCH/node$1
    (
        enter_cgroups "$GROUP-node$1"
        exec unshare --mount-proc --net --pid --uts --ipc --cgroup --kill-child \
            bash tests/kubeadm/boot.sh "$root" "${NODE_ENVIRONMENT[@]}"
    ) &
    TIMEOUT_SECONDS=60 eventually test -e "$root/var/log/containerd.log"
    NODE_PIDS[$1]=$(pgrep -P $!)
    ip link add "node$1" up master nodes type veth peer eth0 netns "${NODE_PIDS[$1]}"
    on "$1" ip -batch - <<END
link set lo up
link set eth0 up
address add 10.0.0.$1/24 dev eth0
route add default via 10.0.0.254
END
    eventually on "$1" ctr version
    load_images "$1"
}

# Appends the settings that these nodes need to the ClusterConfiguration in node 1's kubeadm.yaml.
complete_kubeadm_config() { cat tests/kubeadm/node/kubeadm.yaml >>"$SCRATCH/node1/root/kubeadm.yaml"; }

# Creates a cluster with kubeadm's own etcd on node 1.
init_with_etcd() {
    printf '%s\n' 'apiVersion: kubeadm.k8s.io/v1beta4' 'kind: ClusterConfiguration' 'controlPlaneEndpoint: 10.0.0.1:6443' \
        >"$SCRATCH/node1/root/kubeadm.yaml"
    complete_kubeadm_config
    on 1 kubeadm init --config kubeadm.yaml
}

print_node_logs() { find "$SCRATCH"/node*/var/log -type f -name '*.log' -exec tail -v -n 200 {} +; }
