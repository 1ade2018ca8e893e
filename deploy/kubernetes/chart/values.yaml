# The image that deploy/kubernetes/Dockerfile makes.
image: registry.example.com/firn-csi:1

# The settings of `firn csi`: its flags, as environment variables.
settings:
  # The admin API of a gateway, or of all gateways under one DNS name.
  FIRN_API: firn.example.com:7400
  # The NBD servers of the gateways, in order of preference.
  FIRN_GATEWAY: gw1.example.com:10809,gw2.example.com:10809
  # Without TLS. For TLS, see docs/guide/howto/kubernetes.md.
  FIRN_INSECURE: "true"

# A folder on each node with that node's own certificate or profile. The node's driver gets it as
# /tls, instead of the secret firn-csi-tls, which then only the controller has.
nodeCredentials: ""
# Labels of the nodes that may run the controller. Root on those can read its secret.
controllerNodes: {}

# The driver's name. The chart's other objects have fixed names, so it can be installed only once.
driver: csi.firn.io

storageClass: firn
# The flags of `firn volume create`, such as replicas: "3", iops: "2000" or bandwidth: 100M.
parameters: {}

# Needs the CustomResourceDefinitions and the controller of kubernetes-csi/external-snapshotter.
snapshots: false

kubelet: /var/lib/kubelet

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.13.1
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
