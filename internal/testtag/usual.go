//go:build !system && !long

package testtag

const size = 0
