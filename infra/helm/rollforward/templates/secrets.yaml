{{- /* An upgrade keeps what the installation generated. `lookup` finds nothing in `helm template`. */}}
{{- if not .Values.existingSecrets.tokens }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace (include "rollforward.tokens" .)).data | default dict }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "rollforward.tokens" . }}
  labels: {{- include "rollforward.labels" . | nindent 4 }}
  annotations:
    # Scripts' variables are encrypted with variables-key, and outlive the release.
    helm.sh/resource-policy: keep
data:
  {{- range list "store-token" "api-token" "read-token" "variables-key" "spark-key" }}
  {{ . }}: {{ get $kept . | default (randAlphaNum 43 | b64enc) }}
  {{- end }}
{{- end }}
{{- if not .Values.existingSecrets.tls }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "rollforward.tls" . }}
  labels: {{- include "rollforward.labels" . | nindent 4 }}
data:
  {{- with (lookup "v1" "Secret" .Release.Namespace (include "rollforward.tls" .)).data }}
  {{- toYaml . | nindent 2 }}
  {{- else }}
  {{- $names := list }}
  {{- range list "store" "agent" }}
    {{- $names = append $names (printf "*.%s" (include "rollforward.domain" (list $ .))) }}
  {{- end }}
  {{- $authority := genCA (printf "%s CA" .Release.Name) 3650 }}
  {{- $certificate := genSignedCert .Release.Name nil $names 3650 $authority }}
  ca.crt: {{ b64enc $authority.Cert }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
  {{- end }}
{{- end }}
