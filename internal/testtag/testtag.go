// Package testtag tells tests which build tag they run under, so that larger targets can try more seeds and longer
// loads. Whether a test runs at all is decided by the build constraint of its file: see docs/internals/testing.md.
package testtag

// System and Long are true under the tags of these names. The tag long includes system.
const System, Long = size >= 1, size >= 2

// Pick returns the value for the current tag.
func Pick[T any](usual, system, long T) T { return [...]T{usual, system, long}[size] }
