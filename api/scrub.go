package api

// The states of a DiskScrub.
const (
	ScrubSteady  = "steady"
	ScrubFast    = "fast"
	ScrubPaused  = "paused"
	ScrubUnknown = "unknown"
)
