package doctor

import (
	"encoding/json"
	"strings"
	"testing"
)

var leaks = []string{"firn_token_xyzzy", "/console/#signin=firn_link_xyzzy", "the key was xyzzy-of-s3",
	"--join firn1" + strings.Repeat("xyzzy", 12), "s3://id:a/xyzzy@bucket", "Authorization: Bearer xyzzy",
	"s3://b?region=x&secret_key=xyzzy", "https://h/?X-Amz-Signature=xyzzy",
	"-----BEGIN EC PRIVATE KEY-----\nxyzzy\n-----END EC PRIVATE KEY-----"}

func TestRedact(t *testing.T) {
	environment := []string{"AWS_SECRET_ACCESS_KEY=xyzzy-of-s3", "FIRN_API=10.0.0.1:7440", "USE_TOKEN=1"}
	for _, leak := range leaks {
		quoted, _ := json.Marshal(leak)
		if got := string(redact(append(quoted, leak...), environment)); strings.Contains(got, "xyzzy") {
			t.Error(got)
		}
	}
	const harmless = "node 1 at 10.0.0.1:7440 reads db@noon from s3://b/p?endpoint=https://h:9000"
	if got := string(redact([]byte(harmless), environment)); got != harmless {
		t.Error(got)
	}
}

func FuzzRedactKeepsJSON(f *testing.F) {
	for _, leak := range leaks {
		f.Add(leak)
	}
	f.Fuzz(func(t *testing.T, text string) {
		quoted, _ := json.Marshal([]string{text, text})
		if got := redact(quoted, nil); !json.Valid(got) {
			t.Errorf("%s", got)
		}
	})
}
