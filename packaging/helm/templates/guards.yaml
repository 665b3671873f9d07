{{- /* Refuses what the schema cannot express or explain. Under `helm template`, lookup finds nothing. */}}
{{- $name := include "castd.name" . }}
{{- $voters := int .Values.voters.count }}

{{- /* The name of a StatefulSet, with "-replica", may have 52 characters. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,43}$" $name) }}
  {{- fail (printf "choose another release name: %s must begin with a letter, have no dot, and have at most 44 characters" $name) }}
{{- end }}

{{- if .Values.founders }}
  {{- if .Release.IsUpgrade }}
    {{- $ready := "If the pods have become ready, add --set founders=0" }}
    {{- $failed := "If they never have, as with a mistyped image, begin again. This deletes all data of the release" }}
    {{- fail (printf "founding is still on.\n%s\n%s:\n  %s\nThen repeat helm install." $ready $failed (include "castd.beginAgain" .)) }}
  {{- end }}
  {{- if gt (int .Values.founders) $voters }}
    {{- fail "founders must not exceed voters.count" }}
  {{- end }}
  {{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
    {{- if regexMatch (printf "^data-%s-(replica-)?[0-9]+$" $name) .metadata.name }}
      {{- fail (printf "the claim %s is left from an earlier cluster: continue that cluster with founders=0, or delete its claims" .metadata.name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with .Values.tls }}
  {{- if and (or .serverSecret .peerSecret) (not (and .serverSecret .peerSecret (ne .serverSecret .peerSecret))) }}
    {{- fail "tls.serverSecret and tls.peerSecret must name two different Secrets: any certificate of the peers' CA controls the cluster" }}
  {{- end }}
{{- end }}

{{- if and (hasPrefix "file:" .Values.archiver.url) (not .Values.archiver.claim) }}
  {{- fail "an archive in a directory needs archiver.claim" }}
{{- end }}

{{- range .Values.extraArgs }}
  {{- if regexMatch "^--(name|(data|wal)-dir|config-file|endpoints|initial-cluster(-state)?|force-new-cluster|discovery[a-z-]*|(experimental-)?max-learners|serve-as-learner|(listen|advertise|initial-advertise)-(client|peer|metrics)-urls)(=|$)" . }}
    {{- fail (printf "extraArgs must not have %s: the chart controls this setting" .) }}
  {{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $current := int .spec.replicas }}
  {{- if and (lt $voters $current) (lt $voters (max 3 (sub $current 1))) }}
    {{- fail (printf "voters.count is %d now: lower it by one at a time, and not below 3" $current) }}
  {{- end }}
{{- end }}

{{- with lookup "v1" "ConfigMap" .Release.Namespace $name }}
  {{- if and $.Release.IsUpgrade (not (hasPrefix (include "castd.peers" (list $ 1)) .data.voters)) }}
    {{- fail "the peer URLs would change: clusterDomain and the use of TLS are fixed at the installation" }}
  {{- end }}
{{- end }}
