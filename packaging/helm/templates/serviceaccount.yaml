{{- $account := .Values.serviceAccount }}
{{- if $account.create -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "castd.serviceAccount" . | quote }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "castd.labels" . | nindent 4 }}
  annotations:
    # Pods of an earlier revision may still need the account.
    helm.sh/resource-policy: keep
    {{- with $account.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
