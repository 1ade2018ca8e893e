package api

// The roles of a FileServer.
const (
	// FilesServing means that the server has the volume and serves hosts.
	FilesServing = "serving"
	// FilesStandby means that the server is ready, but another machine has the volume.
	FilesStandby = "standby"
	// FilesWaiting means that the server is starting or stopping, or cannot reach a gateway.
	FilesWaiting = "waiting"
	// FilesStopped means that the server was shut down cleanly.
	FilesStopped = "stopped"
	// FilesGone means that the server no longer reports, or that it still claims to be serving although
	// another server has replaced it.
	FilesGone = "gone"
)

// MaxFileEvents bounds the events in one report of a file server.
const MaxFileEvents = 256

// Serving returns the server that serves the file system, or nil.
func (f *FileSystem) Serving() *FileServer {
	if len(f.Servers) > 0 && f.Servers[0].Role == FilesServing {
		return f.Servers[0]
	}
	return nil
}

// HostsIn returns the machines whose server has the given role.
func (f *FileSystem) HostsIn(role string) (out []string) {
	for _, s := range f.Servers {
		if s.Role == role {
			out = append(out, s.Host)
		}
	}
	return out
}

// NearlyFull reports whether a file system is so full that it should be enlarged.
func NearlyFull(sizeBytes, freeBytes int64) bool { return freeBytes < sizeBytes/20 }
