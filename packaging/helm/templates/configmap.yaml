# Each container reads these lists when it starts. So founding ends for all pods at once, without a rollout that
# could stall, and growing restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "castd.metadata" (list . "") | nindent 2 }}
data:
  founders: {{ include "castd.peers" (list . .Values.founders) | quote }}
  voters: {{ include "castd.peers" (list . .Values.voters.count) | quote }}
  {{- $urls := list }}
  {{- range until (int .Values.voters.count) }}
  {{- $pod := printf "%s-%d" (include "castd.name" $) . }}
  {{- $urls = append $urls (printf "%s:2379" (include "castd.url" (list $ $pod))) }}
  {{- end }}
  endpoints: {{ join "," $urls | quote }}
