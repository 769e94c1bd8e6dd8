{{- if not .Values.restore.from }}
{{- with .Values.certificates.issuerRef }}
{{- $name := $.Release.Name }}
{{- range $i := until (int $.Values.nodes) }}
{{- $host := printf "%s-%d.%s" $name $i $name }}
{{- $service := printf "%s.%s.svc" $host $.Release.Namespace }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-node-{{ add1 $i }}
  labels: { app: {{ $name }} }
spec:
  secretName: {{ $name }}-node-{{ add1 $i }}-tls
  issuerRef: {{ toJson $.Values.certificates.issuerRef }}
  commonName: {{ $name }}-{{ $i }}
  uris: ["swarmmq:node:{{ add1 $i }}"]
  dnsNames: {{ toJson (concat (list $host $service (printf "%s.cluster.local" $service) "localhost") $.Values.certificates.dnsNames) }}
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always }
{{- end }}
{{- end }}
{{- end }}
