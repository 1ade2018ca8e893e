package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
)

const (
	composeModule  = "github.com/docker/compose/v2"
	composeVersion = "v2.40.3"
)

// InstallCompose returns the path of Docker Compose v2, which the system tests use. The first call on a
// machine builds it, which takes minutes. Unlike the S3 servers, it cannot be built with `go install`:
// its go.mod has exclude directives, which work only in a build inside the module.
func InstallCompose() (string, error) {
	const name = "docker-compose"
	return built(name+"-"+composeVersion, name, func(dir string) error {
		download := Online("go", "mod", "download", "-json", composeModule+"@"+composeVersion)
		download.Dir = dir // run outside Firn's module, or its go.sum would get an entry
		out, err := download.Output()
		var module struct{ Dir, Error string }
		if jsonErr := json.Unmarshal(out, &module); err != nil || jsonErr != nil {
			return fmt.Errorf("download %s@%s: %w\n%s", composeModule, composeVersion, errors.Join(err, jsonErr),
				module.Error)
		}
		build := Online("go", "build", "-o", filepath.Join(dir, name),
			"-ldflags", "-X "+composeModule+"/internal.Version="+composeVersion, "./cmd")
		build.Dir, build.Env = module.Dir, append(os.Environ(), "CGO_ENABLED=0")
		if out, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("build %s@%s: %w\n%s", composeModule, composeVersion, err, out)
		}
		return nil
	})
}
