{{- $policy := .Values.networkPolicy }}
{{- if $policy.enabled }}
{{- $labels := include "castd.labels" . | fromYaml -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "castd.metadata" (list . "") | nindent 2 }}
spec:
  podSelector: {matchLabels: {{ toJson $labels }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380}]
      from:
        - podSelector: {matchLabels: {{ merge (dict "castd-member" "true") $labels | toJson }}}
    - ports: [{port: 2379}]
      {{- with $policy.clients }}
      from:
        # Joining members and the archiver are clients too.
        - podSelector: {matchLabels: {{ toJson $labels }}}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    - ports: [{port: 2381}, {port: 2389}]
      {{- with $policy.metrics }}
      from: {{ toJson . }}
      {{- end }}
{{- end }}
