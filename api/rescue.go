package api

// The values of RescueVolume.State.
const (
	RescueWhole  = "whole"
	RescueBehind = "possibly behind"
	RescueLost   = "lost"
)
