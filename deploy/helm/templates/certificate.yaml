{{- if .Values.tls.issuer.name -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  secretName: {{ include "quorate.tlsSecret" . | quote }}
  issuerRef:
    {{- toYaml .Values.tls.issuer | nindent 4 }}
  commonName: {{ .Release.Name | quote }}
  # Nodes recognize each other by this URI (SEC-10). Clients check the DNS names.
  uris:
    - spiffe://{{ .Release.Name }}.{{ .Release.Namespace }}/quorate/node
  dnsNames:
    - "*.{{ include "quorate.podDomain" . }}"
    {{- range include "quorate.serviceHosts" . | splitList "," }}
    - {{ quote . }}
    {{- end }}
    # For `kubectl port-forward`.
    - localhost
  usages: [digital signature, server auth, client auth]
  privateKey:
    algorithm: ECDSA
    size: 256
    encoding: PKCS8
    rotationPolicy: Always
  # Valid for a year, and renewed 60 days before it expires. The cluster starts to warn at 30 days (SEC-11).
  duration: 8760h
  renewBefore: 1440h
{{- end }}
