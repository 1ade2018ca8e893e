package tier

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http"
	"net/url"
	"strings"

	"github.com/minio/minio-go/v7"

	"firn.io/firn/internal/block"
)

// unknownUser is what versitygw returns instead of InvalidAccessKeyId.
const unknownUser = "XAdminUserNotFound"

// refusesHeader reports whether a PUT might succeed without the checksum header. Servers that do not
// know the header reject the request as bad, or leave the header out when they verify the signature.
func refusesHeader(err error) bool {
	answer := minio.ToErrorResponse(err)
	return answer.StatusCode == http.StatusBadRequest && answer.Code != minio.AuthorizationHeaderMalformed ||
		answer.StatusCode == http.StatusNotImplemented || answer.Code == "SignatureDoesNotMatch"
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
	if answer.Code == minio.NoSuchKey {
		return block.Errorf(block.NotFound, "%s: there is no such object", b)
	}
	through := b.through(context.WithoutCancel(ctx))
	say := func(k block.Kind, format string, args ...any) error {
		return block.Errorf(k, "%s%s: "+format, append([]any{b, through}, args...)...)
	}
	var unclear *noS3Error
	if errors.As(err, &unclear) {
		return say(block.Unavailable,
			"the answer is 404 without the error of an S3 server (%s), as from a balancer that has no server now; if it stays, correct endpoint=",
			unclear.said)
	}
	if answer.Code == "" {
		return b.unreachable(ctx, err, through)
	}
	switch answer.Code {
	case minio.NoSuchBucket:
		return say(block.Unavailable, "there is no bucket %s: create it, or correct the URL", b.bucket)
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
			"the keys may not do this: allow them to list the bucket, and to get, put and delete objects (`firn backup` needs no right to delete, and `firn restore` only lists and gets)")
	case "RequestTimeTooSkewed":
		return say(block.Unavailable, "this machine's clock and the server's differ too much: set it right")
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
	what, _, _ := strings.Cut(strings.TrimSpace(answer.Message), "\n")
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
