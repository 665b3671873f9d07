{{- /* Refuses what the schema cannot express or explain. Under `helm template`, lookup finds nothing. */}}
{{- $name := include "castd.name" . }}
{{- $voters := int .Values.voters.count }}
{{- $statefulSet := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $configMap := lookup "v1" "ConfigMap" .Release.Namespace $name }}

{{- /* The name of a StatefulSet, with "-replica", may have 52 characters. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,43}$" $name) }}
  {{- fail (printf "choose another release name: %s must begin with a letter, have no dot, and have at most 44 characters" $name) }}
{{- end }}

{{- if .Values.founders }}
  {{- /* An upgrade of an application may add this chart for the first time. */}}
  {{- if and .Release.IsUpgrade (or $statefulSet $configMap) }}
    {{- $path := ternary (printf "%s.founders" .Chart.Name) "founders" (contains "/charts/" .Template.BasePath) }}
    {{- $ready := printf "If the pods have become ready, add --set %s=0" $path }}
    {{- $failed := "If they never have, as with a mistyped image, begin again. This deletes all data of castd" }}
    {{- fail (printf "founding is still on.\n%s\n%s:\n  %s\nThen found the cluster again." $ready $failed (include "castd.beginAgain" .)) }}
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

{{- with .Values.networkPolicy }}
  {{- if and (or .clients .metrics) (not .enabled) }}
    {{- fail "networkPolicy.clients and networkPolicy.metrics limit nothing without networkPolicy.enabled" }}
  {{- end }}
{{- end }}

{{- /* No default is safe: in a namespace that denies traffic by default, the policy opens the client port. */}}
{{- if not (or .Values.tls.peerSecret (kindIs "bool" (.Values.networkPolicy).enabled)) }}
  {{- $path := ternary (printf "%s.networkPolicy" .Chart.Name) "networkPolicy" (contains "/charts/" .Template.BasePath) }}
  {{- $choice := printf "Set %s.enabled to true, which lets only members reach that port, or to false if you protect it yourself" $path }}
  {{- fail (printf "without TLS, any pod that reaches the peer port controls the cluster.\n%s.\nSee \"Limit the network\" in docs/HELM.md" $choice) }}
{{- end }}

{{- $controlled := "^--(name|(data|wal)-dir|config-file|endpoints|initial-cluster(-state)?|force-new-cluster|discovery[a-z-]*|(experimental-)?max-learners|serve-as-learner|(listen|advertise|initial-advertise)-(client|peer|metrics)-urls)(=|$)" }}
{{- range .Values.extraArgs }}
  {{- if regexMatch $controlled . }}
    {{- fail (printf "extraArgs must not have %s: the chart controls this setting" .) }}
  {{- end }}
{{- end }}

{{- $flags := .Values.extraArgs | join " " }}
{{- range .Values.extraEnv }}
  {{- $flag := regexReplaceAll "^ETCD_" .name "--" | replace "_" "-" | lower }}
  {{- $isOfTLS := and $.Values.tls.serverSecret (regexMatch "^--(peer-)?((cert|key|trusted-ca)-file|client-cert-auth|skip-client-san-verification)$" $flag) }}
  {{- if or (regexMatch $controlled $flag) $isOfTLS (has .name (list "POD_NAME" "FOUNDERS" "VOTERS" "ETCDCTL_ENDPOINTS")) }}
    {{- fail (printf "extraEnv must not have %s: the chart controls this setting" .name) }}
  {{- end }}
  {{- if regexMatch (printf "(^| )%s(=| |$)" (regexQuoteMeta $flag)) $flags }}
    {{- fail (printf "extraEnv has %s, and extraArgs has %s: a member refuses to start with both" .name $flag) }}
  {{- end }}
{{- end }}

{{- range .Values.extraVolumeMounts }}
  {{- if regexMatch "^/var/lib/etcd(/|$)" (clean (toString .mountPath)) }}
    {{- fail (printf "extraVolumeMounts must not have %s: it would hide the member's data" .mountPath) }}
  {{- end }}
{{- end }}

{{- range $label, $_ := .Values.podLabels }}
  {{- if regexMatch "^(app.kubernetes.io/(name|instance|component)|castd-member)$" $label }}
    {{- fail (printf "podLabels must not have %s: the chart controls this label" $label) }}
  {{- end }}
{{- end }}

{{- $shrink := "First remove the voter's member, and then delete its claim: see \"Shrink\" in docs/HELM.md" }}
{{- $current := int (dig "spec" "replicas" 0 $statefulSet) }}
{{- if and (lt $voters $current) (lt $voters (max 3 (sub $current 1))) }}
  {{- fail (printf "voters.count is %d now: lower it by one at a time, and not below 3. %s" $current $shrink) }}
{{- end }}
{{- $surplus := include "castd.surplusVoters" . }}
{{- $dropped := list }}
{{- range compact (splitList ", " $surplus) }}
  {{- /* A pod without a node serves nothing, and Kubernetes recreates its claim at once. */}}
  {{- $pod := lookup "v1" "Pod" $.Release.Namespace . }}
  {{- if or (not $pod) (dig "spec" "nodeName" "" $pod) }}
    {{- $dropped = append $dropped . }}
  {{- end }}
{{- end }}
{{- /* Three pods for four voters would tolerate no fault. */}}
{{- if and (lt $voters $current) $dropped (or (eq $voters 3) (gt (len $dropped) 1)) }}
  {{- fail (printf "these voters would lose their pods, but still have claims: %s. %s" (join ", " $dropped) $shrink) }}
{{- end }}
{{- if and (not $statefulSet) $surplus }}
  {{- fail (printf "the earlier cluster has more voters: raise voters.count to include %s. Delete a claim only if its member was removed" $surplus) }}
{{- end }}

{{- with $configMap }}
  {{- if and $.Release.IsUpgrade (not (hasPrefix (include "castd.peers" (list $ 1)) .data.voters)) }}
    {{- fail "the peer URLs would change: clusterDomain and the use of TLS are fixed at the installation" }}
  {{- end }}
{{- end }}
