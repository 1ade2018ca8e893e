// Package life lets Firn's features meet. It runs seeded random sequences of commands against a real
// `firn up`, and compares every volume, snapshot, clone, trashed volume and backup with a model, byte by byte.
//
// The operations are the entries of the tables in ops_*_test.go. An entry plans a step: a command line, and what
// it does to the model. The rest is the same for all entries: step_test.go runs the step alone, beside another
// one, killed, or against a store that lies; judge_test.go and backups_test.go decide whether the outcome is
// allowed; end_test.go removes everything and looks whether all space is back.
// principals_test.go hands steps to the holders of tokens, and knows what each may see and do.
// sites_test.go adds a second cluster, and judges the standbys.
//
//	go test -tags system ./test/life -run TestSeeds -v -seed 17
package life
