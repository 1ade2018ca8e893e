apiVersion: v2
name: firn-csi
description: Replicated volumes for Kubernetes, from a Firn cluster outside it or on its own disks
type: application
version: 0.2.0
kubeVersion: ">=1.29.0-0"
