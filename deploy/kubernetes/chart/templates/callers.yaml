{{- $tls := "/etc/trimtab/tls" }}
{{- $files := dict "ca_certificate_file" (print $tls "/ca.crt") "certificate_file" (print $tls "/tls.crt")
  "private_key_file" (print $tls "/tls.key") "refresh_interval" "60s" | toJson }}
{{- range .Values.sync.namespaces }}
---
# Caller environment, for `envFrom`. Callers mount their own certificate at {{ $tls }}.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-caller
  namespace: {{ quote . }}
  labels: {{- include "trimtab.labels" (list $ "caller") | nindent 4 }}
data:
  TRIMTAB_ENDPOINTS: {{ include "trimtab.endpoints" $ | quote }}
  TRIMTAB_TLS: {{ $tls }}
  # Matches the output of `trimtab xds bootstrap`.
  GRPC_XDS_BOOTSTRAP_CONFIG: |
    {
      "xds_servers": [{
        "server_uri": "dns:///{{ $.Release.Name }}.{{ include "trimtab.domain" $ }}:7080",
        "server_features": ["xds_v3", "ignore_resource_deletion"],
        "channel_creds": [{ "type": "tls", "config": {{ $files }} }]
      }],
      "certificate_providers": { "trimtab": { "plugin_name": "file_watcher", "config": {{ $files }} } },
      "node": { "id": {{ quote . }}, "locality": { "zone": "" }, "metadata": { "trimtab": { "certificates": "provider" } } }
    }
{{- end }}
