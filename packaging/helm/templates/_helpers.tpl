{{/* Always contains "castd", which the alerts expect in the name of the job. */}}
{{- define "castd.name" -}}
{{ .Release.Name }}{{ if not (contains "castd" .Release.Name) }}-castd{{ end }}
{{- end }}

{{/* Also used in selectors, so these labels must never change. */}}
{{- define "castd.labels" -}}
app.kubernetes.io/name: castd
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* Takes the root context and a suffix of the name. Ends with the labels. */}}
{{- define "castd.metadata" -}}
{{- $root := first . -}}
name: {{ include "castd.name" $root }}{{ last . }}
namespace: {{ quote $root.Release.Namespace }}
labels:
  {{- include "castd.labels" $root | nindent 2 }}
{{- end }}

{{- define "castd.scheme" -}}
http{{ if .Values.tls.serverSecret }}s{{ end }}
{{- end }}

{{/* A member's URL without the port. Takes the root context and the name of the pod. */}}
{{- define "castd.url" -}}
{{- $root := first . -}}
{{ include "castd.scheme" $root }}://{{ last . }}.{{ include "castd.name" $root }}-members.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end }}

{{/* The first voters, as in --initial-cluster. Takes the root context and their number. */}}
{{- define "castd.peers" -}}
{{- $root := first . -}}
{{- range until (int (last .)) }}
{{- $pod := printf "%s-%d" (include "castd.name" $root) . }}
{{- if . }},{{ end }}{{ $pod }}={{ include "castd.url" (list $root $pod) }}:2380
{{- end }}
{{- end }}

{{- define "castd.serviceAccount" -}}
{{- $account := .Values.serviceAccount -}}
{{ if $account.name }}{{ $account.name }}{{ else if $account.create }}{{ include "castd.name" . }}{{ end }}
{{- end }}

{{/* Takes the root context and the values of the voters, the replicas or the archiver. */}}
{{- define "castd.podSettings" -}}
{{- $values := (first .).Values -}}
# A Service named etcd-something would add ETCD_ variables, which castd reads as flags.
enableServiceLinks: false
automountServiceAccountToken: false
{{- with include "castd.serviceAccount" (first .) }}
serviceAccountName: {{ quote . }}
# Kubernetes copies the name into this older field. Unless Helm owns it too, the name could never be removed.
serviceAccount: {{ quote . }}
{{- end }}
securityContext:
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
  # Otherwise each start opens the private files to the group.
  fsGroupChangePolicy: OnRootMismatch
  {{- range $key, $id := $values.podSecurityContext }}
  {{- if not (kindIs "invalid" $id) }}
  {{ $key }}: {{ int64 $id }}
  {{- end }}
  {{- end }}
{{- range $key, $value := merge (pick $values "imagePullSecrets" "priorityClassName") (pick (last .) "nodeSelector" "tolerations") }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "castd.containerSettings" -}}
image: {{ quote .Values.image }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  readOnlyRootFilesystem: true
{{- end }}

{{/* How `castd join`, the archiver and castctl reach the voters. */}}
{{- define "castd.clientEnv" -}}
- name: ETCDCTL_ENDPOINTS
  valueFrom: {configMapKeyRef: {name: {{ include "castd.name" . }}, key: endpoints}}
{{- if .Values.tls.serverSecret }}
- {name: ETCDCTL_CACERT, value: /tls/server/ca.crt}
- {name: ETCDCTL_CERT, value: /tls/server/tls.crt}
- {name: ETCDCTL_KEY, value: /tls/server/tls.key}
{{- end }}
{{- with .Values.auth.rootSecret }}
- {name: ETCDCTL_USER, value: root}
- name: ETCDCTL_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}
{{- end }}
{{- end }}

{{/* The way out of a first installation that has failed. A subchart must not uninstall its application. */}}
{{- define "castd.beginAgain" -}}
{{- if contains "/charts/" .Template.BasePath -}}
turn the subchart {{ .Chart.Name }} off with helm upgrade, and run:
{{- else -}}
helm -n {{ .Release.Namespace }} uninstall {{ .Release.Name }} &&
{{- end }} kubectl -n {{ .Release.Namespace }} delete pvc -l app.kubernetes.io/name=castd,app.kubernetes.io/instance={{ .Release.Name }}
{{- end }}

{{/* The pods of voters beyond voters.count that still have a claim. They are probably still members. */}}
{{- define "castd.surplusVoters" -}}
{{- $name := include "castd.name" . }}
{{- $pods := list }}
{{- range untilStep (int .Values.voters.count) 9 1 }}
  {{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) }}
  {{- if and $claim (not (dig "metadata" "deletionTimestamp" "" $claim)) }}
    {{- $pods = append $pods (printf "%s-%d" $name .) }}
  {{- end }}
{{- end }}
{{- join ", " $pods }}
{{- end }}
