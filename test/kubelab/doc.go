// Package kubelab tests Firn on a real Kubernetes: `make test-kubernetes`.
//
// The tests run in namespaces of their own, beside the control plane, on a bridge without a route to
// the outside. Two nodes are emulated machines, since volumes need a kernel with nbd. Three more are
// containers, which are much faster. See docs/internals/kubernetes-lab.md.
package kubelab
