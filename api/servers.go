package api

// The values of Server.State.
const (
	ServerUp       = "up"
	ServerStarting = "starting"
	ServerDown     = "down"
	ServerLeaving  = "leaving"
)
