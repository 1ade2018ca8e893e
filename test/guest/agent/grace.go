package main

import "time"

// pipeGrace returns the deadline for collecting the remaining output of a command that has just ended.
func pipeGrace() time.Time { return time.Now().Add(200 * time.Millisecond) }
