package control

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

const (
	// repeatTime is how long an idempotency key counts.
	repeatTime = 24 * time.Hour
	// maxAnswerBytes and maxAttempts bound the record of a request.
	maxAnswerBytes = 8 << 10
	maxAttempts    = 16
)

type attemptKey struct{}

// newVolumeID returns the UUID for the one volume that a call creates.
func newVolumeID(ctx context.Context) block.VolumeID {
	if id, noted := ctx.Value(attemptKey{}).(block.VolumeID); noted {
		return id
	}
	return block.NewUUID()
}

// keyedCall is an attempt at a call with an idempotency key.
type keyedCall struct {
	*Server
	hash   [32]byte
	digest []byte
	// id is new for each attempt: a UUID that followed from the key could be that of a deleted volume.
	id block.VolumeID
}

// answerRepeats is an interceptor that gives a repeated call the answer of the first. It comes after the door, so a
// repeat needs the same rights.
func (s *Server) answerRepeats(ctx context.Context, request any, info *grpc.UnaryServerInfo,
	handle grpc.UnaryHandler) (any, error) {
	key := metadata.ValueFromIncomingContext(ctx, api.IdempotencyKey)
	if len(key) == 0 || key[0] == "" || !api.TakesIdempotencyKey(info.FullMethod) {
		return handle(ctx, request)
	}
	arguments, err := proto.MarshalOptions{Deterministic: true}.Marshal(request.(proto.Message))
	if err != nil {
		return nil, err
	}
	who, _ := authz.From(ctx)
	digest := sha256.Sum256(fmt.Appendf(nil, "%q %s %s", key[0], info.FullMethod, arguments))
	c := keyedCall{s, sha256.Sum256(fmt.Appendf(nil, "%q %q", who, key[0])), digest[:], block.NewUUID()}
	answer, first, err := c.begin(ctx)
	if answer != nil || err != nil {
		return answer, err
	}
	if r, ok := request.(*api.StartJobRequest); ok {
		r.Id = cmp.Or(r.Id, first.String())
	}
	answer, err = handle(context.WithValue(ctx, attemptKey{}, c.id), request)
	if errors.Is(err, block.Exists) || errors.Is(err, block.NoSpace) { // another attempt may have overtaken this one
		if r, unknown := meta.GetRequest(ctx, s.store, c.hash); unknown == nil && bytes.Equal(r.Digest, c.digest) {
			if other, err := c.outcome(ctx, r); other != nil || err != nil {
				return other, err
			}
		}
	}
	c.finish(ctx, answer, err)
	return answer, err
}

// begin returns the answer of an earlier attempt. If there is none, it notes this one, and returns the id of the first.
func (c keyedCall) begin(ctx context.Context) (answer any, first block.VolumeID, err error) {
	err = meta.ChangeRequest(ctx, c.store, c.hash, func(r *meta.RequestMeta) (_ bool, err error) {
		if time.Since(time.Unix(r.Began, 0)) > repeatTime {
			*r = meta.RequestMeta{}
		}
		same := bytes.Equal(r.Digest, c.digest)
		switch answer, err = c.outcome(ctx, *r); {
		case err != nil || answer != nil && same:
			return false, err
		case answer != nil:
			answer = nil
			return false, block.Errorf(block.Invalid,
				"this idempotency key was used for another request, which has succeeded: use a new key")
		case !same:
			*r = meta.RequestMeta{Digest: c.digest, Began: time.Now().Unix()}
		case len(r.Attempts) >= maxAttempts:
			r.Attempts = slices.Delete(r.Attempts, 1, 2)
		}
		r.Attempts = append(r.Attempts, c.id)
		first = r.Attempts[0]
		return true, nil
	})
	return answer, first, err
}

// outcome returns the stored answer, or else the volume of an attempt that did not get to store one, or nil.
func (c keyedCall) outcome(ctx context.Context, r meta.RequestMeta) (any, error) {
	if r.Answer != nil {
		var packed anypb.Any
		if err := proto.Unmarshal(r.Answer, &packed); err != nil {
			return nil, err
		}
		return packed.UnmarshalNew()
	}
	for _, id := range r.Attempts {
		v, err := meta.GetVolume(ctx, c.store, id)
		if errors.Is(err, block.NotFound) || v.Trash != nil || v.State == meta.Deleting {
			continue
		}
		if err == nil && v.State == meta.Creating {
			v, err = c.catalog.AwaitReady(ctx, id)
		}
		return c.one(ctx)(v, err)
	}
	return nil, nil
}

// refusals are the kinds of errors after which nothing was created.
var refusals = []block.Kind{block.Invalid, block.Exists, block.NotFound, block.Denied, block.Unsupported}

// finishTime limits keyedCall.finish, which matters most if the caller has left.
const finishTime = 5 * time.Second

// finish notes how the attempt has ended. If that fails, the record stays as after a crash.
func (c keyedCall) finish(ctx context.Context, answer any, failure error) {
	var stored []byte
	if failure == nil {
		packed, _ := anypb.New(answer.(proto.Message))
		if stored, _ = proto.Marshal(packed); len(stored) > maxAnswerBytes {
			return
		}
	} else if !slices.Contains(refusals, block.KindOf(failure)) {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), finishTime)
	defer cancel()
	_ = meta.ChangeRequest(ctx, c.store, c.hash, func(r *meta.RequestMeta) (bool, error) {
		i := slices.Index(r.Attempts, c.id)
		if i < 0 || r.Answer != nil {
			return false, nil
		}
		if r.Answer = stored; failure != nil {
			r.Attempts = slices.Delete(r.Attempts, i, i+1)
		}
		return true, nil
	})
}
