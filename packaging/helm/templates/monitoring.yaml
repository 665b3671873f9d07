{{- $metadata := merge (include "castd.metadata" (list . "") | fromYaml) (pick .Values.monitoring "labels") }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "castd.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
    - port: archive-metrics
      # The alerts take each target of a job with "castd" in its name for a member.
      relabelings:
        - {action: replace, targetLabel: job, replacement: archiver}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  groups:
    {{- /* These files are links to packaging/monitoring. `helm package` copies their content. */}}
    {{- $missing := "the links in the chart's directory alerts lead to no rules" }}
    {{- (.Files.Get "alerts/castd-alerts.yml" | fromYaml).groups | required $missing | toYaml | nindent 4 }}
    {{- if .Values.archiver.url }}
    {{- (.Files.Get "alerts/castd-archive-alerts.yml" | fromYaml).groups | required $missing | toYaml | nindent 4 }}
    {{- end }}
    {{- if .Values.monitoring.podMonitor }}
    # The general rule cannot miss a job that never had a target.
    - name: castd-release
      rules:
        - alert: CastdNoTargets
          expr: absent(up{job="{{ .Release.Namespace }}/{{ $metadata.name }}"})
          for: 3m
          labels: {severity: critical, release: {{ quote .Release.Name }}}
          annotations:
            summary: Prometheus scrapes no pod of {{ $metadata.name }}. Check the pods, and monitoring.labels.
    {{- end }}
{{- end }}
