{{- $name := include "castd.name" . }}
{{- $scheme := include "castd.scheme" . }}
{{- $url := include "castd.url" (list . "$(POD_NAME)") }}
{{- $tls := .Values.tls -}}
# Gives each member its name in DNS. A member needs that name in order to become ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "castd.metadata" (list . "-members") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "castd.labels" . | nindent 4 }}
    castd-member: "true"
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "castd.metadata" (list . "") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "castd.labels" . | nindent 6 }}
      app.kubernetes.io/component: voter
{{- range $role, $group := dict "voter" .Values.voters "replica" .Values.replicas }}
{{- if $group.count }}
{{- $metadata := include "castd.metadata" (list $ (ternary "" "-replica" (eq $role "voter"))) }}
{{- $labels := set (include "castd.labels" $ | fromYaml) "app.kubernetes.io/component" $role }}
---
apiVersion: v1
kind: Service
metadata:
  {{- $metadata | nindent 2 }}
spec:
  selector:
    {{- toYaml $labels | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: {{ $group.count }}
  serviceName: {{ $name }}-members
  # No member is ready before a majority runs.
  podManagementPolicy: Parallel
  # Without a type, Kubernetes sets the partition to 0. Each pod that is lost during a stuck rollout then returns with the
  # new image. Without a partition, that can still happen to the next pod of the rollout.
  updateStrategy:
    type: RollingUpdate
    {{- if $.Values.canary }}
    rollingUpdate: {partition: {{ sub $group.count 1 }}}
    {{- end }}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  selector:
    matchLabels:
      {{- toYaml $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- toYaml $labels | nindent 8 }}
        castd-member: "true"
        {{- with $.Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $.Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "castd.podSettings" (list $ $group) | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" $group.spread.topologyKey "labelSelector" (dict "matchLabels" $labels) }}
          {{- if $group.spread.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
      containers:
        - name: castd
          {{- include "castd.containerSettings" $ | nindent 10 }}
          command:
            - sh
            - -c
            - |
              case ,$FOUNDERS in
              *,"$POD_NAME"=*) exec castd --initial-cluster="$FOUNDERS" "$@" ;;
              esac
              trap exit TERM
              # A single voter has no cluster to join.
              while [ "${VOTERS#"$POD_NAME"=}" = "${VOTERS##*=}" ] && [ ! -d /var/lib/etcd/data/member/wal ]; do
                echo 'the only voter has no data: waiting for a restore'
                sleep 5
              done
              exec castd join --initial-cluster="$VOTERS" "$@"
            - sh
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls={{ $url }}:2379
            - --initial-advertise-peer-urls={{ $url }}:2380
            # Eight replicas and a joining voter. A constant stays equal on all members during a rollout.
            - --max-learners=9
            {{- if eq $role "replica" }}
            - --serve-as-learner
            {{- end }}
            {{- if $tls.serverSecret }}
            - --cert-file=/tls/server/tls.crt
            - --key-file=/tls/server/tls.key
            {{- if $tls.clientCertAuth }}
            - --trusted-ca-file=/tls/server/ca.crt
            - --client-cert-auth
            {{- end }}
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-trusted-ca-file=/tls/peer/ca.crt
            - --peer-client-cert-auth
            # DNS learns a pod's new address late. The peers' own CA identifies a member.
            - --peer-skip-client-san-verification
            {{- end }}
            {{- range $.Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: FOUNDERS
              valueFrom: {configMapKeyRef: {name: {{ $name }}, key: founders}}
            - name: VOTERS
              valueFrom: {configMapKeyRef: {name: {{ $name }}, key: voters}}
            {{- include "castd.clientEnv" $ | nindent 12 }}
            {{- range $.Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # The only probe. Any other could kill a member that waits for a quorum or receives its snapshot.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            # DNS may give a pod's old address for 30 s. In a faster rollout, the names of all members could be stale
            # at once. Kubernetes 1.33 ignores minReadySeconds for this StatefulSet.
            initialDelaySeconds: 30
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{ toJson $group.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: tmp, mountPath: /tmp}
            {{- if $tls.serverSecret }}
            - {name: server-tls, mountPath: /tls/server}
            - {name: peer-tls, mountPath: /tls/peer}
            {{- end }}
            {{- range $.Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- range $.Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
        {{- if $tls.serverSecret }}
        - {name: server-tls, secret: {secretName: {{ quote $tls.serverSecret }}}}
        - {name: peer-tls, secret: {secretName: {{ quote $tls.peerSecret }}}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $.Values.storage.size }}
{{- end }}
{{- end }}
