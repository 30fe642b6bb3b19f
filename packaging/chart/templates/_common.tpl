{{/* Of (list $ COMPONENT). They are selectors too, so they never change. */}}
{{- define "allhands.labels" -}}
{{ dict "app.kubernetes.io/name" "allhands" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* The name and the labels of (list $ COMPONENT). */}}
{{- define "allhands.metadata" -}}
{name: {{ (first .).Release.Name }}-{{ last . }}, labels: {{ include "allhands.labels" . }}}
{{- end }}

{{/* Of (list $ COORDINATOR), as `allhands kubernetes init` writes it. */}}
{{- define "allhands.address" -}}
{{ (first .).Release.Name }}-coordinator-{{ last . }}.{{ (first .).Release.Namespace }}.svc:7100
{{- end }}

{{/* Half of a quantity such as 20Gi, as flags take it. */}}
{{- define "allhands.half" -}}
{{ divf (regexFind "[0-9.]+" .) 2 | printf "%.3f" }}{{ regexFind "[MGT]i?" . }}B
{{- end }}

{{/* The start of the template of a pod, of (list $ SETTINGS COMPONENT). It ends inside `spec`. */}}
{{- define "allhands.pod" -}}
{{- $values := (first .).Values }}{{ $settings := index . 1 -}}
metadata:
  labels: {{ merge (include "allhands.labels" . | fromJson) $settings.podLabels | toJson }}
  annotations: {{ toJson $settings.podAnnotations }}
spec:
  enableServiceLinks: false
  securityContext: {{ toJson (dig "securityContext" $values.securityContext $settings) }}
  imagePullSecrets: {{ toJson $values.imagePullSecrets }}
  {{- range $key, $value := pick $settings "nodeSelector" "tolerations" "affinity" "priorityClassName" "runtimeClassName" "serviceAccountName" }}
  {{- if $value }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
{{- end }}

{{/* What all containers have, of (list $ IMAGE). An empty image is the chart's. */}}
{{- define "allhands.container" -}}
image: {{ last . | default (first .).Values.image | required "there is no image: build packaging/Containerfile, and give --set image=NAME:TAG" | quote }}
imagePullPolicy: {{ (first .).Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
{{- end }}

{{/* A service account for (list $ COMPONENT). It ends before the `rules` of its role. */}}
{{- define "allhands.account" -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{ include "allhands.metadata" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ include "allhands.metadata" . }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ (first .).Release.Name }}-{{ last . }}}
subjects: [{kind: ServiceAccount, name: {{ (first .).Release.Name }}-{{ last . }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ include "allhands.metadata" . }}
{{- end }}

{{/* Lets only one pod of (list $ COMPONENT) be evicted at a time. */}}
{{- define "allhands.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{ include "allhands.metadata" . }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {{ include "allhands.labels" . }}}
{{- end }}

{{/* Spreads those pods over nodes and zones. */}}
{{- define "allhands.spread" -}}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
      - weight: 100
        podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {matchLabels: {{ include "allhands.labels" $ }}}}
      {{- end }}
{{- end }}
