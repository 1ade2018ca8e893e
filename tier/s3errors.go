package tier

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"unicode"

	"github.com/minio/minio-go/v7"

	"firn.io/firn/internal/block"
)

// unknownUser is what versitygw returns instead of InvalidAccessKeyId.
const unknownUser = "XAdminUserNotFound"

// refusesHeader reports whether a PUT might succeed without one of the optional headers. Servers that do not
// know a header reject the request as bad, leave the header out when they verify the signature, or miss the object
// to which they would apply the condition.
func (b *s3) refusesHeader(err error) bool {
	answer := minio.ToErrorResponse(err)
	if _, reason := b.reasonOf(answer); reason != nil {
		return false
	}
	return answer.StatusCode == http.StatusBadRequest && answer.Code != minio.AuthorizationHeaderMalformed ||
		answer.StatusCode == http.StatusNotImplemented || answer.Code == "SignatureDoesNotMatch" ||
		answer.Code == minio.NoSuchKey
}

// reasons maps words in the code or the message of an S3 error to the reason for a refusal. Servers agree on neither
// codes nor statuses: a used-up quota is 403 AccessDenied on Garage, 403 QuotaExceeded on Ceph and 400 on MinIO.
var reasons = []struct {
	reason error
	words  []string
	advice string
}{
	{ErrArchived, []string{"invalidobjectstate", "notinactivetier"},
		"retrieve the objects under this prefix with the store's own tools, and exempt the prefix from its lifecycle rules"},
	{ErrLocked, []string{"objectlock", "object lock", "worm protected", "retention", "legal hold", "activehold", "immutab"},
		"it cannot be changed or deleted until its retention period or legal hold ends"},
	{ErrFull, []string{"quota", "storagefull", "insufficient storage", "insufficientstorage", "insufficientcapacity",
		"no space left", "storage cap"}, "raise the quota of the bucket or its owner, or make room there"},
}

// reasonOf returns what to do about a refusal, and the reason that the answer states for it, or nil.
func (b *s3) reasonOf(answer minio.ErrorResponse) (advice string, reason error) {
	text := strings.ToLower(answer.Code + " " + answer.Message)
	if answer.StatusCode == http.StatusInsufficientStorage {
		text = "insufficient storage"
	}
	// A quota of requests passes by itself. A refusal by policy quotes names, which may have any words in them, and
	// so does the answer for a missing bucket.
	if answer.StatusCode == http.StatusTooManyRequests || strings.HasPrefix(answer.Code, "SlowDown") ||
		slices.Contains(inTransit, answer.Code) || strings.Contains(text, "not authorized") ||
		answer.Code == minio.NoSuchBucket {
		return "", nil
	}
	text = strings.ReplaceAll(text, strings.ToLower(b.bucket+"/"+b.prefix), "")
	for _, r := range reasons {
		if slices.ContainsFunc(r.words, func(word string) bool { return strings.Contains(text, word) }) {
			return r.advice, r.reason
		}
	}
	return "", nil
}

// inTransit are the codes below 500 of requests that were damaged or delayed on their way, or met another one.
var inTransit = []string{"RequestTimeout", "IncompleteBody", "BadDigest", "InvalidDigest", "XAmzContentSHA256Mismatch",
	"XAmzContentChecksumMismatch", "OperationAborted", "ConditionalRequestConflict", "SlowDown", "Throttling",
	"ThrottlingException", "RequestLimitExceeded", "RequestThrottled"}

// maxSaid bounds how many characters of a server's message are quoted.
const maxSaid = 200

// oneLine returns the first line of a server's text, shortened, and with nothing that could control a terminal.
func oneLine(text string) string {
	line, _, _ := strings.Cut(strings.TrimSpace(text), "\n")
	return fmt.Sprintf("%.*s", maxSaid, strings.Map(func(r rune) rune {
		if unicode.IsPrint(r) {
			return r
		}
		return unicode.ReplacementChar
	}, strings.TrimSpace(line)))
}

// refusesKeys reports whether the request might succeed with other keys.
func refusesKeys(err error) bool {
	answer := minio.ToErrorResponse(err)
	if answer.StatusCode == http.StatusUnauthorized {
		return true
	}
	switch answer.Code {
	case "InvalidAccessKeyId", unknownUser, "SignatureDoesNotMatch", "ExpiredToken", "ExpiredTokenException",
		"InvalidToken", "TokenRefreshRequired", minio.AccessDenied:
		return true
	}
	return false
}

// explain converts an error to one of a Bucket's kinds. The message tells an operator what to do.
func (b *s3) explain(ctx context.Context, err error) error {
	var ours *block.Error
	if errors.As(err, &ours) {
		return ours
	}
	answer := minio.ToErrorResponse(err)
	if answer.Code == minio.NoSuchKey || answer.Code == "NoSuchVersion" {
		return block.Errorf(block.NotFound, "%s: there is no such object", b)
	}
	through := b.through(context.WithoutCancel(ctx))
	say := func(k block.Kind, format string, args ...any) error {
		return block.Errorf(k, "%s%s: "+format, append([]any{b, through}, args...)...)
	}
	lasting := func(reason error, format string, args ...any) error {
		return &refusalError{say(block.Unavailable, format, args...), reason}
	}
	var unclear *notS3
	if errors.As(err, &unclear) {
		return say(block.Unavailable,
			"the answer is %v, as from a balancer that has no server now; if it stays, correct endpoint=",
			unclear)
	}
	if answer.Code == "" {
		return b.unreachable(ctx, err, through)
	}
	what := oneLine(answer.Message)
	said := oneLine(strings.TrimSuffix(answer.Code+": "+what, ": "))
	answer.Region = oneLine(answer.Region)
	if advice, reason := b.reasonOf(answer); reason != nil {
		return lasting(reason, "%v (%s): %s", reason, said, advice)
	}
	if b.keys != nil && refusesKeys(err) { // the server's message may quote a key
		return say(block.Denied,
			"the server refuses the keys (%s): put keys that may list, get and put into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, for `firn store add` or `firn store set NAME --credentials`",
			oneLine(answer.Code))
	}
	switch answer.Code {
	case minio.NoSuchBucket:
		return lasting(ErrRefused, "there is no bucket %s: create it, or correct the URL", b.bucket)
	case "InvalidAccessKeyId", unknownUser:
		return say(block.Denied,
			"the server does not know the access key: correct AWS_ACCESS_KEY_ID, or the credentials file")
	case "SignatureDoesNotMatch":
		return say(block.Denied,
			"the secret key does not belong to the access key: correct AWS_SECRET_ACCESS_KEY, or the credentials file")
	case "ExpiredToken", "ExpiredTokenException", "InvalidToken", "TokenRefreshRequired":
		return say(block.Denied, "the keys have expired: write new ones to the credentials file, which is read again")
	case minio.AccessDenied, "AllAccessDisabled", "AccountProblem":
		return say(block.Denied,
			"the keys may not do this: allow them to list the bucket, and to get, put and delete objects (`firn backup` needs no right to delete, and `firn restore` only lists and gets); the server says %s",
			said)
	case "RequestTimeTooSkewed":
		return lasting(ErrRefused, "this machine's clock and the server's differ too much: set it right")
	case minio.AuthorizationHeaderMalformed, minio.InvalidRegion, "PermanentRedirect", "TemporaryRedirect",
		"IllegalLocationConstraintException":
		if answer.Region != "" && b.region != "" && answer.Region != b.region {
			return say(block.Denied, "the bucket is in another region: write region=%s", answer.Region)
		}
		if answer.Region != "" {
			return say(block.Denied, "the bucket is in the region %s: correct endpoint=", answer.Region)
		}
		return say(block.Denied,
			"the bucket is in another region, or has another endpoint: correct region= and endpoint=")
	}
	if answer.StatusCode == http.StatusUnauthorized { // Cloudflare's answer to wrong keys
		return say(block.Denied,
			"the server refuses the keys (401, %.200s): correct AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or the credentials file",
			what)
	}
	if answer.StatusCode == 0 {
		return say(block.Unavailable, "what answers does not speak S3 (%.200s); correct endpoint=", what)
	}
	if answer.StatusCode >= 500 || answer.StatusCode == 429 {
		return say(block.Unavailable, "the server is too busy or broken (%d, %.200s)", answer.StatusCode, what)
	}
	if slices.Contains(inTransit, answer.Code) || answer.StatusCode == http.StatusRequestTimeout {
		return say(block.Unavailable, "the request did not get through (%s)", said)
	}
	if answer.XMLName.Local != "" { // an S3 server has answered, so the endpoint is right
		return lasting(ErrRefused, "the server refuses (%d, %s)", answer.StatusCode, said)
	}
	return say(block.Unavailable,
		"the server refuses (%d, %.200s); see that endpoint= is the address where it speaks S3",
		answer.StatusCode, what)
}

// unreachable explains why there was no response.
func (b *s3) unreachable(ctx context.Context, err error, through string) error {
	why := err
	var request *url.Error
	if errors.As(err, &request) {
		why = request.Err // leaves out the URL of the request
	}
	advice := "see that endpoint= is right and the server runs"
	var unknown x509.UnknownAuthorityError
	var plain tls.RecordHeaderError
	var timeout net.Error
	switch {
	case errors.As(err, &unknown):
		advice = "add the authority that signed its certificate to those of this machine, or name its file in SSL_CERT_FILE"
	case errors.As(err, &plain), strings.Contains(why.Error(), "HTTP response to HTTPS client"):
		advice = "the server speaks no TLS there: write endpoint=http://"
	case strings.Contains(why.Error(), "malformed HTTP response"):
		advice = "the server may speak TLS there: write endpoint=https://"
	case ctx.Err() != nil, errors.As(err, &timeout) && timeout.Timeout():
		return block.Errorf(block.Unavailable, "%s%s: no answer in time; %s", b, through, advice)
	}
	return block.Wrap(block.Unavailable, why, "%s%s: no answer; %s", b, through, advice)
}
