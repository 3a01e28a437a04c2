# Gives each pod the DNS name that its node advertises.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  # The nodes must find each other in order to become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 7070, targetPort: client }
    - { name: internal, port: 7071, targetPort: internal }
    - { name: kafka, port: 9092, targetPort: kafka }
---
# Leads to any node that is ready. It is the bootstrap address of clients, and serves the web console.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 7070, targetPort: client }
    - { name: kafka, port: 9092, targetPort: kafka }
