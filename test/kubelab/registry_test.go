//go:build suites

package kubelab

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path"
	"path/filepath"
	"regexp"
)

const manifestType = "application/vnd.oci.image.manifest.v1+json"

// blob describes a part of an image.
type blob struct {
	MediaType string `json:"mediaType"`
	Digest    string `json:"digest"`
	Size      int    `json:"size"`
}

// tagFile holds the digest of an image's manifest. Only the last element of the image's name counts,
// so the lab's registry stands in for all others.
func tagFile(image string) string { return filepath.Join(lab, "tags", path.Base(image)) }

func blobFile(digest string) string { return filepath.Join(lab, "blobs", digest) }

func addBlob(mediaType string, data []byte) (blob, error) {
	b := blob{mediaType, fmt.Sprintf("sha256:%x", sha256.Sum256(data)), len(data)}
	if info, err := os.Stat(blobFile(b.Digest)); err == nil && info.Size() == int64(b.Size) {
		return b, nil
	}
	return b, os.WriteFile(blobFile(b.Digest), data, 0o644)
}

// addLayer does not compress the archive: unpacking would take long in a guest.
func addLayer(archive string) (blob, error) {
	data, err := os.ReadFile(archive)
	if err != nil {
		return blob{}, err
	}
	return addBlob("application/vnd.oci.image.layer.v1.tar", data)
}

func addManifest(image string, config []byte, layers []blob) error {
	c, err := addBlob("application/vnd.oci.image.config.v1+json", config)
	if err != nil {
		return err
	}
	text, err := json.Marshal(map[string]any{"schemaVersion": 2, "mediaType": manifestType, "config": c,
		"layers": layers})
	if err != nil {
		return err
	}
	manifest, err := addBlob(manifestType, text)
	if err != nil {
		return err
	}
	return os.WriteFile(tagFile(image), []byte(manifest.Digest), 0o644)
}

var pullRequest = regexp.MustCompile(`^/v2/(.+)/(manifests|blobs)/(\w[\w.:-]*)$`)

// serveImages is as much of a registry as a pull needs.
func serveImages(w http.ResponseWriter, r *http.Request) {
	m := pullRequest.FindStringSubmatch(r.URL.Path)
	if m == nil {
		http.NotFound(w, r)
		return
	}
	image, kind, reference := m[1], m[2], m[3]
	if kind == "manifests" {
		w.Header().Set("Content-Type", manifestType)
		if digest, err := os.ReadFile(tagFile(image + ":" + reference)); err == nil {
			reference = string(digest)
		}
	}
	w.Header().Set("Docker-Content-Digest", reference)
	http.ServeFile(w, r, blobFile(reference))
}
