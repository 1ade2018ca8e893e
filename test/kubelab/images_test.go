//go:build suites

package kubelab

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path"
	"regexp"
	"testing"

	"firn.io/firn/test/process"
)

const (
	// busybox sleeps unless it is given a command. It is also each pod's sandbox.
	busybox = "registry.lab/busybox:1"
	// baseImage is Debian 13, for the FROM of Dockerfiles.
	baseImage = "firn-lab/debian:13"
)

// addImages makes the images that every test needs. bin has the sidecars' executables.
func addImages(bin string) error {
	if err := addScratchImage(busybox, `"Cmd": ["sleep", "2147483647"]`,
		`install -D "$0" bin/busybox; chroot . /bin/busybox --install -s /bin; mkdir -m 1777 tmp`,
		lab+"/root/usr/bin/busybox"); err != nil {
		return err
	}
	for _, sidecar := range []string{"csi-provisioner", "csi-attacher", "csi-resizer", "csi-snapshotter",
		"csi-node-driver-registrar"} {
		name, err := sidecarImage(sidecar)
		if err != nil {
			return err
		}
		if err := addScratchImage(name, `"Entrypoint": ["/`+sidecar+`"]`, `cp "$0" .`, bin+"/"+sidecar); err != nil {
			return err
		}
	}
	base, err := debian("apt")
	if err != nil {
		return err
	}
	if _, err := output("sh", "-c", `docker image inspect "$1" || docker import "$0" "$1"`,
		base, baseImage); err != nil {
		return err
	}
	firnImage, err = addDriverImage(process.Firn)
	return err
}

// sidecarImage returns the name under which the chart asks for a sidecar.
func sidecarImage(sidecar string) (string, error) {
	values, err := os.ReadFile(chart + "/values.yaml")
	if err != nil {
		return "", err
	}
	name := regexp.MustCompile(`\S+/` + sidecar + `:\S+`).Find(values)
	if name == nil {
		return "", fmt.Errorf("%s/values.yaml names no image of %s", chart, sidecar)
	}
	return string(name), nil
}

// addScratchImage adds an image of the files that script makes in an empty folder, with file as its $0.
func addScratchImage(name, config, script, file string) error {
	dir, err := os.MkdirTemp(lab, "image-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if _, err := output("env", "-C", dir, "sh", "-ec", "mkdir root; cd root; "+script+"; tar -cf ../layer .",
		file); err != nil {
		return err
	}
	layer, err := addLayer(dir + "/layer")
	if err != nil {
		return err
	}
	return addManifest(name, fmt.Appendf(nil, `{"architecture": "amd64", "os": "linux",
		"config": {%s, "Env": ["PATH=/bin"]}, "rootfs": {"type": "layers", "diff_ids": [%q]}}`, config, layer.Digest),
		[]blob{layer})
}

// addDockerImage adds the image that `docker build` makes with the arguments.
func addDockerImage(name string, args ...string) error {
	// Docker keeps the latest build of each name, whose layers speed up the next one.
	local := "firn-lab/" + regexp.MustCompile(`:.*`).ReplaceAllString(path.Base(name), "")
	dir, err := os.MkdirTemp(lab, "image-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if _, err := output("bash", append([]string{"-eo", "pipefail", "-c", `old=$(docker images -q "$0")
		DOCKER_BUILDKIT=0 docker build --force-rm --tag "$0" "${@:2}"
		[ -z "$old" ] || [ "$old" = "$(docker images -q "$0")" ] || docker rmi "$old" || true
		docker save "$0:latest" | tar -x -C "$1"`, local, dir}, args...)...); err != nil {
		return err
	}
	var saved [1]struct {
		Config string
		Layers []string
	}
	manifest, err := os.ReadFile(dir + "/manifest.json")
	if err != nil {
		return err
	}
	if err := json.Unmarshal(manifest, &saved); err != nil {
		return err
	}
	config, err := os.ReadFile(dir + "/" + saved[0].Config)
	if err != nil {
		return err
	}
	layers := make([]blob, len(saved[0].Layers))
	for i, file := range saved[0].Layers {
		if layers[i], err = addLayer(dir + "/" + file); err != nil {
			return err
		}
	}
	return addManifest(name, config, layers)
}

// addDriverImage builds the project's Dockerfile around a firn. The tag changes with either of them.
func addDriverImage(firn string) (string, error) {
	dockerfile := top + "/deploy/kubernetes/Dockerfile"
	recipe, err := os.ReadFile(dockerfile)
	if err != nil {
		return "", err
	}
	executable, err := os.ReadFile(firn)
	if err != nil {
		return "", err
	}
	name := fmt.Sprintf("registry.lab/firn-csi:%.6x", sha256.Sum256(append(recipe, executable...)))
	if _, err := os.Stat(tagFile(name)); err == nil {
		return name, nil
	}
	dir, err := os.MkdirTemp(lab, "context-")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(dir)
	if err := os.WriteFile(dir+"/firn", executable, 0o755); err != nil {
		return "", err
	}
	return name, addDockerImage(name, "--build-arg", "BASE="+baseImage, "--file", dockerfile, dir)
}

// driverImage returns the driver's image with another build of firn.
func driverImage(t *testing.T, firn string) string {
	t.Helper()
	name, err := addDriverImage(firn)
	if err != nil {
		t.Fatal(err)
	}
	return name
}

// buildImage lets nodes pull what a Dockerfile's text makes of a folder. It may install Debian's packages.
func buildImage(t *testing.T, name, dockerfile, context string) {
	t.Helper()
	if err := addDockerImage(name, "--file", tempFile(t, dockerfile), context); err != nil {
		t.Fatal(err)
	}
}

// aliasImage gives an existing image a further name.
func aliasImage(t *testing.T, name, existing string) {
	t.Helper()
	process.Run(t, "cp", tagFile(existing), tagFile(name))
}
