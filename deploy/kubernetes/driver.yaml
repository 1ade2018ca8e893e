# The driver for Kubernetes.
# Made from the chart by `go test -tags suites ./test/kubernetes -rewrite`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: firn-csi
  namespace: kube-system
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: firn-csi
  namespace: kube-system
data:
  FIRN_API: firn.example.com:7400
  FIRN_GATEWAY: gw1.example.com:10809,gw2.example.com:10809
  FIRN_INSECURE: "true"
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: firn
provisioner: csi.firn.io
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: firn-csi
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: firn-csi
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: firn-csi
subjects:
  - kind: ServiceAccount
    name: firn-csi
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: firn-csi
  namespace: kube-system
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: firn-csi
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: firn-csi
subjects:
  - kind: ServiceAccount
    name: firn-csi
    namespace: kube-system
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: firn-csi-node
  namespace: kube-system
spec:
  selector:
    matchLabels: {app: firn-csi-node}
  template:
    metadata:
      labels: {app: firn-csi-node}
      annotations:
        firn.io/settings: a62ede17419c5f35deb12fb85419ab93375aaff5ece56a5ddedab233d80f74ce
    spec:
      # A Service called firn-NAME would set variables FIRN_NAME_*, which firn takes for flags.
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      # The kernel's connections to the gateways outlive the pod only in the node's own network. The
      # node's name there is also the one by which Firn knows it.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      volumes:
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        # Where the devices are noted, for the next pod.
        - name: run
          hostPath: {path: /run/firn, type: DirectoryOrCreate}
        # Part of the identity by which the cluster recognizes the node.
        - name: machine-id
          hostPath: {path: /etc/machine-id, type: File}
        - name: modules
          hostPath: {path: /lib/modules, type: Directory}
        - name: tls
          secret: {secretName: firn-csi-tls, optional: true}
        - name: socket
          hostPath: {path: /var/lib/kubelet/plugins/csi.firn.io, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
      containers:
        - name: firn
          image: registry.example.com/firn-csi:1
          terminationMessagePolicy: FallbackToLogsOnError
          terminationMessagePath: /termination-log
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          args: [csi, --node, "--endpoint=unix:///csi/csi.sock", "--driver=csi.firn.io"]
          envFrom:
            - configMapRef: {name: firn-csi}
          env:
            - name: FIRN_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # As a flag, this would keep an older image from starting.
            - {name: FIRN_EXTERNAL_KEEPER, value: "true"}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/firn}
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
            - {name: socket, mountPath: /csi}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
          terminationMessagePolicy: FallbackToLogsOnError
          terminationMessagePath: /termination-log
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.firn.io/csi.sock
            - --http-endpoint=127.0.0.1:7489
            - --timeout=30s
          # SELinux keeps other containers from the socket of a privileged one.
          securityContext: {privileged: true}
          # It listens once the driver has answered. So an update stops at a driver that does not.
          startupProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: 7489}
            periodSeconds: 3
            timeoutSeconds: 10
            failureThreshold: 100
          livenessProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: 7489}
            periodSeconds: 60
            timeoutSeconds: 10
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
---
# Pods' I/O may pass through the keeper. So it has no probe and no limits, and an upgrade leaves it
# running: drain its node, and then delete its pod.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: firn-csi-keeper
  namespace: kube-system
spec:
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: firn-csi-keeper}
  template:
    metadata:
      labels: {app: firn-csi-keeper}
    spec:
      # A Service called firn-NAME would set variables FIRN_NAME_*, which firn takes for flags.
      enableServiceLinks: false
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      nodeSelector:
        kubernetes.io/os: linux
      # The kernel's connections to the gateways outlive the pod only in the node's own network. The
      # node's name there is also the one by which Firn knows it.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      volumes:
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        # Where the devices are noted, for the next pod.
        - name: run
          hostPath: {path: /run/firn, type: DirectoryOrCreate}
        # Part of the identity by which the cluster recognizes the node.
        - name: machine-id
          hostPath: {path: /etc/machine-id, type: File}
        - name: modules
          hostPath: {path: /lib/modules, type: Directory}
        - name: tls
          secret: {secretName: firn-csi-tls, optional: true}
      containers:
        - name: firn
          image: registry.example.com/firn-csi:1
          terminationMessagePolicy: FallbackToLogsOnError
          terminationMessagePath: /termination-log
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
          args: [csi, keeper, /run/firn/attach, --standalone]
          env:
            # At a shutdown, pods still write. systemd kills what is left after 90 s.
            - {name: FIRN_STOP_WAIT, value: 80s}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/firn}
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-csi-controller
  namespace: kube-system
spec:
  # With two, the volumes of a node that dies can be released even if one of them was there.
  replicas: 2
  selector:
    matchLabels: {app: firn-csi-controller}
  template:
    metadata:
      labels: {app: firn-csi-controller}
      annotations:
        firn.io/settings: a62ede17419c5f35deb12fb85419ab93375aaff5ece56a5ddedab233d80f74ce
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
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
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
            - --default-fstype=ext4
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.13.1
          terminationMessagePolicy: FallbackToLogsOnError
          terminationMessagePath: /termination-log
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          livenessProbe:
            httpGet: {path: /healthz/leader-election, port: 8081}
            initialDelaySeconds: 60
            periodSeconds: 30
            timeoutSeconds: 10
          volumeMounts:
            - {name: socket, mountPath: /csi}
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8081
            - --leader-election
            - --timeout=60s
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
          terminationMessagePolicy: FallbackToLogsOnError
          terminationMessagePath: /termination-log
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
          livenessProbe:
            httpGet: {path: /healthz/leader-election, port: 8082}
            initialDelaySeconds: 60
            periodSeconds: 30
            timeoutSeconds: 10
          volumeMounts:
            - {name: socket, mountPath: /csi}
          args:
            - --csi-address=/csi/csi.sock
            - --http-endpoint=:8082
            - --leader-election
            - --timeout=60s
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.firn.io
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: ReadWriteOnceWithFSType
  volumeLifecycleModes: [Persistent]
