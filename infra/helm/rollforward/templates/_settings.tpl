{{/*
Each pod carries its files in annotations, and mounts them from there. So it keeps the settings and the executors' image
that it has started with, whatever an upgrade does to the ConfigMap, and a change of them replaces the pod.
*/}}
{{- define "rollforward.files" -}}
{{- $ := first . -}}
{{- $isStore := eq (last .) "store" -}}
{{- /* A store server needs no list of the others, so adding one does not restart it. */ -}}
rollforward/settings: {{ $isStore | ternary (toToml $.Values.settings) (include "rollforward.settings" $) | toJson }}
{{- if and $.Values.executors.enabled (eq (last .) "agent") }}
rollforward/executor: {{ include "rollforward.executor" $ | toJson }}
{{- end }}
{{- end }}

{{/* The content of rollforward.toml. */}}
{{- define "rollforward.settings" -}}
{{- $settings := deepCopy .Values.settings }}
{{- $servers := list }}
{{- range until (int .Values.store.replicas) }}
  {{- $servers = append $servers (printf "tls://%s-store-%d.%s:9400" $.Release.Name . (include "rollforward.domain" (list $ "store"))) }}
{{- end }}
{{- $_ := set $settings "store_server_addresses" $servers }}
{{- if .Values.executors.enabled }}
  {{- $_ = set $settings "spark_conf" (merge (dict
    "spark.kubernetes.namespace" .Release.Namespace
    "spark.kubernetes.container.image" (include "rollforward.image" .)
    "spark.kubernetes.container.image.pullPolicy" .Values.image.pullPolicy
    "spark.kubernetes.executor.podTemplateFile" "/etc/rollforward/executor.yaml"
    "spark.kubernetes.executor.podTemplateContainerName" "executor"
  ) ($settings.spark_conf | default dict)) }}
{{- end }}
{{- toToml $settings }}
{{- end }}

{{/* The template from which Spark makes an executor's pod. */}}
{{- define "rollforward.executor" -}}
{{- $executor := list . "executor" -}}
apiVersion: v1
kind: Pod
metadata:
  labels: {{- include "rollforward.podLabels" $executor | nindent 4 }}
  annotations: {{- include "rollforward.files" $executor | nindent 4 }}
spec:
  {{- include "rollforward.pod" $executor | nindent 2 }}
  containers:
    - {{- include "rollforward.container" $executor | nindent 6 }}
      args: [python, -m, pipelines.spark.executor]
      # Spark downloads a script's jars and files into it.
      workingDir: /data
      env: {{- include "rollforward.env" . | nindent 8 }}
      volumeMounts:
        - {name: spark-local-dir-1, mountPath: /data}
        {{- include "rollforward.volumeMounts" $executor | nindent 8 }}
  volumes:
    - {name: spark-local-dir-1, emptyDir: {}}
    {{- include "rollforward.volumes" $executor | nindent 4 }}
{{- end }}
