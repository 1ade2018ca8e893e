//go:build ucx

// Package ucx is the program firn-ucx: the only code that calls UCX. It carries out the commands of package rdma,
// and decides nothing. It may die at any time.
package ucx

// #cgo CFLAGS: -Wall
// #cgo LDFLAGS: -lucp -lucs
// void firn_ucx_main(void);
import "C"

// Main serves the parent process, and exits when the parent hangs up.
func Main() { C.firn_ucx_main() }
