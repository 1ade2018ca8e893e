package tier

import (
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"firn.io/firn/internal/block"
)

// keysIn returns the keys that a credentials file with this content gives.
func keysIn(t *testing.T, content string) (credentials.Value, error) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "credentials")
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	if err := os.WriteFile(file, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	v, err := (&keyChain{}).Retrieve()
	if err != nil && !strings.Contains(err.Error(), file) {
		t.Errorf("%v does not name %s", err, file)
	}
	return v, err
}

// noKeys clears all that the environment says about S3.
func noKeys(t *testing.T) {
	t.Helper()
	for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY", "AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY",
		"AWS_SESSION_TOKEN", "AWS_PROFILE", "AWS_REGION", "AWS_DEFAULT_REGION", "AWS_ENDPOINT_URL",
		"AWS_ENDPOINT_URL_S3", "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "AWS_CA_BUNDLE"} {
		t.Setenv(name, "")
	}
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true") // no test asks the machine's cloud
}

// withKeys sets keys for a server that does not check them.
func withKeys(t *testing.T) {
	t.Helper()
	noKeys(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "me")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "the-secret")
}

func TestKeysOfAFile(t *testing.T) {
	noKeys(t)
	for content, secret := range map[string]string{
		"[default]\naws_access_key_id = me\naws_secret_access_key = rack#7;cold+store/2026\n":     "rack#7;cold+store/2026",
		"[default]\r\naws_access_key_id=me\r\naws_secret_access_key=the=se:cret \t\r\n":           "the=se:cret",
		"[default]\naws_access_key_id = me\naws_secret_access_key = a%(b)s\\\n# note\n[x]\ny=z\n": "a%(b)s\\",
		"\ufeff[default]\nAWS_ACCESS_KEY_ID = me\nAWS_SECRET_ACCESS_KEY = hidden # of the rack\n": "hidden",
		"[other]\na=b\n[profile default]\naws_access_key_id = me\naws_secret_access_key = x\n":    "x",
	} {
		if v, err := keysIn(t, content); err != nil || v.AccessKeyID != "me" || v.SecretAccessKey != secret {
			t.Errorf("%q gives %+v, %v", content, v, err)
		}
	}
	for content, want := range map[string]string{
		"":                                    "it has no section [default]",
		"[default]\naws_access_key_id = me\n": "needs aws_access_key_id and aws_secret_access_key in the section [default]",
		"[default]\nhidden\n":                 "neither [SECTION] nor NAME = VALUE",
		"aws_access_key_id = me\naws_secret_access_key = hidden\n": "it has no section [default]",
	} {
		_, err := keysIn(t, content)
		wantKind(t, err, block.Denied, want)
		if strings.Contains(err.Error(), "hidden") {
			t.Errorf("a line of the credentials file is shown: %v", err)
		}
	}
	t.Setenv("AWS_PROFILE", "typo")
	_, err := keysIn(t, "[default]\naws_access_key_id = me\naws_secret_access_key = x\n")
	wantKind(t, err, block.Denied, "has no section [typo], which AWS_PROFILE names")

	// What cannot be read is not called incomplete. Tests may run as root, who may read everything.
	wantKind(t, unreadable("keys", &os.PathError{Op: "open", Path: "keys", Err: syscall.EACCES}), block.Denied,
		"keys cannot be read by Firn, which runs as user")
	folder := t.TempDir()
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", folder)
	_, err = (&keyChain{}).Retrieve()
	wantKind(t, err, block.Denied, folder+" should hold the keys for S3, and cannot be read: is a directory")
}

func TestKeysOfTheEnvironment(t *testing.T) {
	noKeys(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "me\r\n")
	t.Setenv("AWS_SECRET_ACCESS_KEY", " a secret\n")
	t.Setenv("AWS_SESSION_TOKEN", "token\n")
	v, err := (&keyChain{}).Retrieve()
	if err != nil || v.AccessKeyID != "me" || v.SecretAccessKey != "a secret" || v.SessionToken != "token" {
		t.Errorf("%+v, %v", v, err)
	}
	t.Setenv("AWS_ACCESS_KEY_ID", `"me"`)
	_, err = (&keyChain{}).Retrieve()
	wantKind(t, err, block.Denied, "AWS_ACCESS_KEY_ID has a quote")
	t.Setenv("AWS_ACCESS_KEY_ID", "\n")
	_, err = (&keyChain{}).Retrieve()
	wantKind(t, err, block.Denied, "only one is set")
}
