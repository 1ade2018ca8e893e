# Snapshots, for a cluster with the CustomResourceDefinitions and the controller of
# kubernetes-csi/external-snapshotter.
# Made from the chart by `go test -tags suites ./test/kubernetes -rewrite`.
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
    namespace: kube-system
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-csi-snapshots
  namespace: kube-system
spec:
  replicas: 1
  selector:
    matchLabels: {app: firn-csi-snapshots}
  template:
    metadata:
      labels: {app: firn-csi-snapshots}
      annotations:
        firn.io/settings: a62ede17419c5f35deb12fb85419ab93375aaff5ece56a5ddedab233d80f74ce
    spec:
      # A Service called firn-NAME would set variables FIRN_NAME_*, which firn takes for flags.
      enableServiceLinks: false
      serviceAccountName: firn-csi
      volumes:
        - name: socket
          emptyDir: {}
        - name: tls
          secret: {secretName: firn-csi-tls, optional: true}
      containers:
        - name: firn
          image: registry.example.com/firn-csi:1
          terminationMessagePolicy: FallbackToLogsOnError
          terminationMessagePath: /termination-log
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
          args: [csi, --controller, "--endpoint=unix:///csi/csi.sock", "--driver=csi.firn.io"]
          envFrom:
            - configMapRef: {name: firn-csi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
          terminationMessagePolicy: FallbackToLogsOnError
          terminationMessagePath: /termination-log
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          livenessProbe:
            httpGet: {path: /healthz/leader-election, port: 8080}
            initialDelaySeconds: 60
            periodSeconds: 30
            timeoutSeconds: 10
          volumeMounts:
            - {name: socket, mountPath: /csi}
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8080
            - --leader-election
            - --timeout=60s
            - --feature-gates=CSIVolumeGroupSnapshot=false
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: firn
driver: csi.firn.io
deletionPolicy: Delete
