# Continues a ClusterConfiguration. The version is one patch release below the programs, so that kubeadm can upgrade it.
kubernetesVersion: v1.34.2
imageRepository: localhost/k8s
dns: {disabled: true}
proxy: {disabled: true}
apiServer: &programs
  extraVolumes:
    - {name: programs, hostPath: /opt/kubernetes, mountPath: /usr/local/bin, readOnly: true}
controllerManager: *programs
scheduler: *programs
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
protectKernelDefaults: true
oomScoreAdj: 0
makeIPTablesUtilChains: false
failSwapOn: false
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: "0%"}
