package tier

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"firn.io/firn/internal/block"
)

// claimName is the name of the claim object, which records the last process to claim the store. Builds that do
// not support claims ignore the object, because its name begins with checkPrefix.
const claimName = checkPrefix + "claim"

const maxClaimBytes = 4 << 10

// Claimed returns the last claim, or an error of kind NotFound if there is none.
func (s *Store) Claimed(ctx context.Context) (c block.StoreClaim, err error) {
	p, err := s.bucket.Get(ctx, s.dir()+claimName, 0, maxClaimBytes)
	if err != nil {
		return c, err
	}
	text, sum, _ := strings.Cut(strings.TrimSuffix(string(p), "\n"), "\n")
	if sum != fmt.Sprintf("%08x", block.CRC([]byte(text))) || json.Unmarshal([]byte(text), &c) != nil {
		return c, block.Errorf(block.Corrupt, "%s: the object %s is damaged: remove it", s, s.dir()+claimName)
	}
	return c, nil
}

// Claim replaces the last claim.
func (s *Store) Claim(ctx context.Context, c block.StoreClaim) error {
	p, err := json.Marshal(c)
	if err != nil || len(p) > maxClaimBytes/2 {
		return block.Errorf(block.Invalid, "a claim of %d bytes, %v", len(p), err)
	}
	return s.bucket.Put(ctx, s.dir()+claimName, fmt.Appendf(nil, "%s\n%08x\n", p, block.CRC(p)))
}
