{{- $archiver := .Values.archiver }}
{{- if $archiver.url -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "castd.metadata" (list . "-archiver") | nindent 2 }}
spec:
  replicas: 1
  {{- if .Values.canary }}
  paused: true
  {{- end }}
  # The volume may attach to only one node.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "castd.labels" . | nindent 6 }}
      app.kubernetes.io/component: archiver
  template:
    metadata:
      labels:
        {{- include "castd.labels" . | nindent 8 }}
        app.kubernetes.io/component: archiver
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "castd.podSettings" (list . $archiver) | nindent 6 }}
      containers:
        - name: archiver
          {{- include "castd.containerSettings" . | nindent 10 }}
          command: [castctl, archive, run]
          args:
            - {{ quote $archiver.url }}
            - --listen-metrics-url=http://0.0.0.0:2389
            {{- range $archiver.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- with $archiver.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            {{- include "castd.clientEnv" . | nindent 12 }}
            {{- if $archiver.keySecret }}
            - {name: ETCDCTL_ARCHIVE_KEY_FILE, value: /archive-key/key}
            {{- end }}
            {{- range $archiver.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: archive-metrics, containerPort: 2389}
          resources: {{ toJson $archiver.resources }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $archiver.claim }}
            - {name: archive, mountPath: /archive}
            {{- end }}
            {{- if $archiver.keySecret }}
            - {name: archive-key, mountPath: /archive-key}
            {{- end }}
            {{- if .Values.tls.serverSecret }}
            - {name: server-tls, mountPath: /tls/server}
            {{- end }}
            {{- range $archiver.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- range $archiver.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
        {{- with $archiver.claim }}
        - {name: archive, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with $archiver.keySecret }}
        - {name: archive-key, secret: {secretName: {{ quote . }}}}
        {{- end }}
        {{- with .Values.tls.serverSecret }}
        - {name: server-tls, secret: {secretName: {{ quote . }}}}
        {{- end }}
{{- end }}
