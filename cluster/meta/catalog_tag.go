package meta

import (
	"context"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
)

// PortTagsPrefix holds the target portal group tags of gateways. Each key ends in a tag, and its value
// is a PortTagMeta.
const PortTagsPrefix = Root + "porttag/"

// MaxPortTag bounds the tags, because they also serve as SCSI relative port identifiers.
const MaxPortTag = 1<<16 - 1

// PortTagMeta names the gateway that has a tag.
type PortTagMeta struct {
	V       int    `json:"v"`
	Gateway string `json:"gateway"`
}

// PortTag returns the gateway's target portal group tag, 1 to MaxPortTag. It also serves as target
// port group and relative target port. The first call permanently assigns the lowest free tag,
// because initiators and persistent reservations identify the gateway's port by it. It fails with NoSpace when none
// is free.
func PortTag(ctx context.Context, s Store, gateway string) (uint16, error) {
	if err := CheckGatewayID(gateway); err != nil {
		return 0, err
	}
	var out uint16
	err := attempt(ctx, "take a portal group tag", func() (bool, error) {
		kvs, _, err := s.List(ctx, PortTagsPrefix)
		if err != nil {
			return false, err
		}
		taken := map[uint16]bool{}
		for _, kv := range kvs {
			n, err := strconv.ParseUint(strings.TrimPrefix(kv.Key, PortTagsPrefix), 10, 16)
			if err != nil || n == 0 {
				return false, block.Errorf(block.Corrupt, "key %q names no portal group tag", kv.Key)
			}
			var m PortTagMeta
			if err := decode(kv, &m, &m.V); err != nil {
				return false, err
			}
			if m.Gateway == gateway {
				out = uint16(n)
				return true, nil
			}
			taken[uint16(n)] = true
		}
		out = 1
		for taken[out] {
			out++
		}
		if out == 0 {
			return false, block.Errorf(block.NoSpace, "all %d portal group tags are taken", MaxPortTag)
		}
		key := PortTagsPrefix + strconv.FormatUint(uint64(out), 10)
		r, err := s.Txn(ctx, Txn{If: []Cond{Absent(key)},
			Then: []Op{Put(key, encode(PortTagMeta{V: Format, Gateway: gateway}), 0)}})
		return r.Succeeded, err
	})
	return out, err
}
