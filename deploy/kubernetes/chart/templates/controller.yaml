apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-csi-controller
  namespace: {{ .Release.Namespace }}
spec:
  # With two, the volumes of a node that dies can be released even if one of them was there.
  replicas: {{ .Values.controllerReplicas | default 2 }}
  selector:
    matchLabels: {app: firn-csi-controller}
  template:
    metadata:
      labels: {app: firn-csi-controller}
      {{- include "firn.checksum" . | nindent 6 }}
    spec:
      priorityClassName: system-cluster-critical
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: firn-csi-controller}
      {{- include "firn.controllerPod" . | nindent 6 }}
      containers:
        {{- include "firn.controller" . | nindent 8 }}
        {{- include "firn.sidecar" (list . "provisioner" 8080) | nindent 8 }}
            - --default-fstype=ext4
        {{- include "firn.sidecar" (list . "attacher" 8081) | nindent 8 }}
        {{- include "firn.sidecar" (list . "resizer" 8082) | nindent 8 }}
