package tier

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFilesThatTheEnvironmentNames(t *testing.T) {
	file := filepath.Join(t.TempDir(), "credentials")
	if err := os.WriteFile(file, []byte("[p]\naws_access_key_id=a\naws_secret_access_key=s\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file+" \r")
	t.Setenv("AWS_PROFILE", " p\r")
	if v, err := new(keyChain).fromFile(nil); err != nil || v.AccessKeyID != "a" {
		t.Errorf("%q, %v", v.AccessKeyID, err)
	}
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", "/dev/zero")
	t.Setenv("AWS_CA_BUNDLE", "/dev/zero ")
	_, keys := new(keyChain).fromFile(nil)
	_, bundle := authorities(nil)
	for _, err := range []error{keys, bundle} {
		if !strings.Contains(fmt.Sprint(err), "too large") {
			t.Errorf("an endless file: %v", err)
		}
	}
}
