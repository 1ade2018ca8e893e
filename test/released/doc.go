// Package released tests this build against what releases have left behind: their data, and their API. Both are
// kept in testdata, so no test needs an older build. docs/internals/releasing.md says how to add a release.
package released
