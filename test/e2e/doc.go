// Package e2e tests the built firn binary with the clients that people use: nbdcopy, nbdinfo,
// nbdfuse, qemu-img, qemu-io, fio, file systems on a loop device, and libnbd from Python.
// Everything runs as real processes (test/process) on free ports and in temporary folders. A
// missing client fails the test; the test commands install the clients. Every file has a build tag: see
// docs/internals/testing.md.
package e2e
