package wire

import (
	"bytes"
	"reflect"
	"testing"

	"firn.io/firn/internal/block"
)

func someFill() FillReport {
	return FillReport{
		Disks:  []DiskFill{{Disk: block.DiskID{1}, FreeBytes: 1 << 40, TakenBytes: 91}, {Disk: block.DiskID{2}}},
		Groups: []GroupFill{{Group: 3, Bytes: 1 << 30}, {Group: 9}}}
}

func TestFill(t *testing.T) {
	want := someFill()
	data := AppendFill(nil, want)
	if got, err := DecodeFill(data); err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("%+v, %v", got, err)
	}
	for n := range data {
		if _, err := DecodeFill(data[:n]); err == nil {
			t.Fatalf("cut at %d of %d is taken", n, len(data))
		}
	}
	large := FillReport{Disks: make([]DiskFill, 2*MaxHealthDisks), Groups: make([]GroupFill, 2*MaxHealthReplicas)}
	data = AppendFill(nil, large)
	if got, err := DecodeFill(data); err != nil || len(got.Disks) != MaxHealthDisks ||
		len(got.Groups) != MaxHealthReplicas || len(data) > MaxHealthBytes {
		t.Fatalf("%d disks in %d bytes, %v", len(got.Disks), len(data), err)
	}
}

func FuzzDecodeFill(f *testing.F) {
	f.Add(AppendFill(nil, someFill()))
	f.Fuzz(func(t *testing.T, data []byte) {
		got, err := DecodeFill(data)
		if err == nil && !bytes.Equal(AppendFill(nil, got), data) {
			t.Fatalf("%x is not what %+v encodes to", data, got)
		}
	})
}
