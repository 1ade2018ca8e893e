//go:build long

package testtag

const size = 2
