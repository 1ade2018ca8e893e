//go:build ucx

// Command firn-ucx moves payloads over RDMA for the firn process that has started it.
package main

import "firn.io/firn/cluster/transport/ucx"

func main() { ucx.Main() }
