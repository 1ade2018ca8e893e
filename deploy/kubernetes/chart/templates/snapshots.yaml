{{- if .Values.snapshots }}
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.storageClass }}
driver: {{ .Values.driver }}
deletionPolicy: Delete
{{- if .Values.groupSnapshots }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .Values.storageClass }}
driver: {{ .Values.driver }}
deletionPolicy: Delete
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: firn-csi-snapshots
rules:
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, create, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
  {{- if .Values.groupSnapshots }}
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [groupsnapshot.storage.k8s.io]
    resources: [volumegroupsnapshotcontents/status]
    verbs: [update, patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: firn-csi-snapshots
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: firn-csi-snapshots
subjects:
  - kind: ServiceAccount
    name: firn-csi
    namespace: {{ .Release.Namespace }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-csi-snapshots
  namespace: {{ .Release.Namespace }}
spec:
  replicas: 1
  selector:
    matchLabels: {app: firn-csi-snapshots}
  template:
    metadata:
      labels: {app: firn-csi-snapshots}
      {{- include "firn.checksum" . | nindent 6 }}
    spec:
      {{- include "firn.controllerPod" . | nindent 6 }}
      containers:
        {{- include "firn.controller" . | nindent 8 }}
        {{- include "firn.sidecar" (list . "snapshotter" 8080) | nindent 8 }}
            - --feature-gates=CSIVolumeGroupSnapshot={{ .Values.groupSnapshots | default false }}
{{- end }}
