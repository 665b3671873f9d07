# The archiver as a static pod on a control plane node of kubeadm.
# "Run the archiver" in docs/KUBERNETES.md fills in the image and the endpoints.
apiVersion: v1
kind: Pod
metadata:
  name: castd-archive
  namespace: kube-system
  labels:
    component: castd-archive
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  containers:
    - name: archiver
      image: "@IMAGE@"
      command:
        - castctl
        - archive
        - run
        - file:///var/lib/castd-archive/main
        - --expire-ended-chains
        - --listen-metrics-url=http://127.0.0.1:2389
      env:
        - {name: ETCDCTL_ENDPOINTS, value: "@ENDPOINTS@"}
        - {name: ETCDCTL_CACERT, value: /keys/ca.crt}
        - {name: ETCDCTL_CERT, value: /keys/client.crt}
        - {name: ETCDCTL_KEY, value: /keys/client.key}
        - {name: ETCDCTL_ARCHIVE_KEY_FILE, value: /keys/archive.key}
      resources:
        requests: {cpu: 50m, memory: 128Mi}
      # Runs as root, because only root can read kubeadm's keys.
      securityContext:
        allowPrivilegeEscalation: false
        capabilities: {drop: [ALL]}
        readOnlyRootFilesystem: true
        seccompProfile: {type: RuntimeDefault}
      volumeMounts:
        - {name: archive, mountPath: /var/lib/castd-archive}
        - {name: tmp, mountPath: /tmp}
        - {name: archive-key, mountPath: /keys/archive.key, readOnly: true}
        - {name: ca, mountPath: /keys/ca.crt, readOnly: true}
        - {name: client-cert, mountPath: /keys/client.crt, readOnly: true}
        - {name: client-key, mountPath: /keys/client.key, readOnly: true}
  volumes:
    - name: archive
      hostPath: {path: /var/lib/castd-archive, type: Directory}
    # A base passes through unencrypted temporary files, which must stay on the node.
    - name: tmp
      emptyDir: {}
    - name: archive-key
      hostPath: {path: /etc/kubernetes/castd-archive.key, type: File}
    # Single files, because their directory also has the key of the CA. kubeadm renews the files in place.
    - name: ca
      hostPath: {path: /etc/kubernetes/pki/etcd/ca.crt, type: File}
    - name: client-cert
      hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.crt, type: File}
    - name: client-key
      hostPath: {path: /etc/kubernetes/pki/etcd/healthcheck-client.key, type: File}
