{{/* Without these checks, pods would wait in silence. `helm template` sees no cluster, and so no service account. */}}
{{- $name := .Release.Name }}{{ $namespace := .Release.Namespace }}{{ $count := int .Values.coordinators.count }}
{{- if lookup "v1" "ServiceAccount" $namespace "default" }}
  {{- $parts := list "worker" "volumes" "admin" }}{{ $made := 0 }}
  {{- range $id := untilStep 1 6 1 }}
    {{- if lookup "v1" "Secret" $namespace (printf "%s-coordinator-%d" $name $id) }}{{ $made = $id }}{{ end }}
    {{- if le $id $count }}{{ $parts = append $parts (printf "coordinator-%d" $id) }}{{ end }}
  {{- end }}
  {{- if and (has $made (list 1 3 5)) (ne $made $count) }}
    {{- fail (printf "coordinators.count is %d, but the Secrets were made for %d, and the number cannot change" $count $made) }}
  {{- end }}
  {{- range $parts }}
    {{- if not (lookup "v1" "Secret" $namespace (printf "%s-%s" $name .)) }}
      {{- fail (printf "the Secret %s-%s is missing: run `allhands kubernetes init DIR --release %s --namespace %s`" $name . $name $namespace) }}
    {{- end }}
  {{- end }}
{{- end }}
