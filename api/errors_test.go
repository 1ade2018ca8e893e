package api

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"firn.io/firn/internal/block"
)

func TestStatusKeepsKindAndText(t *testing.T) {
	for k := range kindTable {
		back := FromStatus(ToStatus(block.Errorf(k, "volume %q: because", "v")), "addr")
		if block.KindOf(back) != k || back.Error() != `volume "v": because` {
			t.Errorf("kind %v came back as %v: %v", k, block.KindOf(back), back)
		}
	}
	seen := map[int]block.Kind{}
	for k := block.Internal; k <= block.Denied; k++ {
		row, ok := kindTable[k]
		if other, twice := seen[row.exit]; !ok || row.exit == 0 || twice {
			t.Errorf("kind %v has exit code %d, also of %v", k, row.exit, other)
		}
		seen[row.exit] = k
	}
}

// TestUnknownCall: an older gateway does not support newer calls.
func TestUnknownCall(t *testing.T) {
	if err := FromStatus(status.Error(codes.Unimplemented, "unknown method Tier"),
		"addr"); block.KindOf(err) != block.Unsupported {
		t.Errorf("%v: %v", block.KindOf(err), err)
	}
}

// TestRefusedCertificate: in TLS 1.3, the server's alert takes the place of its first frame.
func TestRefusedCertificate(t *testing.T) {
	err := FromStatus(status.Error(codes.Unavailable,
		`connection error: desc = "error reading server preface: remote error: tls: expired certificate"`), "addr")
	if !errors.Is(err, ErrNoTLS) || !strings.Contains(err.Error(), "(tls: expired certificate)") {
		t.Errorf("%v: %v", block.KindOf(err), err)
	}
}
