package tier

import (
	"cmp"
	"errors"
	"os"
	"path/filepath"
	"strings"

	"github.com/minio/minio-go/v7/pkg/credentials"
	"gopkg.in/ini.v1"

	"firn.io/firn/internal/block"
)

// keyChain finds the access keys: in the AWS_* environment variables, or else in the shared
// credentials file. Its errors never quote the keys or the file's content.
type keyChain struct{ source credentials.Provider }

// Retrieve implements credentials.Provider.
func (k *keyChain) Retrieve() (credentials.Value, error) { return k.RetrieveWithCredContext(nil) }

// RetrieveWithCredContext implements credentials.Provider.
func (k *keyChain) RetrieveWithCredContext(cc *credentials.CredContext) (none credentials.Value, err error) {
	k.source = &credentials.EnvAWS{}
	v, err := k.source.RetrieveWithCredContext(cc)
	if err != nil {
		return none, err
	}
	// Values taken from secret files or environment files may end in a newline or CRLF.
	for _, part := range []*string{&v.AccessKeyID, &v.SecretAccessKey, &v.SessionToken} {
		*part = strings.TrimSpace(*part)
	}
	switch {
	case strings.ContainsAny(v.AccessKeyID, " \t\r\n\"'"):
		return none, block.Errorf(block.Denied,
			"AWS_ACCESS_KEY_ID has a quote, a blank or a line end in it: write the key alone; `docker --env-file` keeps quotes")
	case v.AccessKeyID != "" && v.SecretAccessKey != "":
		return v, nil
	case v.AccessKeyID != "" || v.SecretAccessKey != "":
		return none, block.Errorf(block.Denied,
			"of AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY only one is set: set both, or none and use a credentials file")
	}
	return k.fromFile(cc)
}

// fromFile reads the keys from the shared credentials file.
func (k *keyChain) fromFile(cc *credentials.CredContext) (v credentials.Value, err error) {
	file := variable("AWS_SHARED_CREDENTIALS_FILE")
	if file == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			home = "~"
		}
		file = filepath.Join(home, ".aws", "credentials")
	}
	content, err := readAtMost(file, maxCredentialsBytes)
	if err != nil {
		return v, unreadable(file, err)
	}
	say := func(format string, args ...any) (credentials.Value, error) {
		return credentials.Value{}, block.Errorf(block.Denied, "%s "+format, append([]any{file}, args...)...)
	}
	// As in the AWS tools, # and ; within a value are part of it.
	sections, err := ini.LoadSources(ini.LoadOptions{SpaceBeforeInlineComment: true, IgnoreContinuation: true,
		InsensitiveKeys: true}, content)
	if err != nil { // do not return err, because it quotes a line of the file
		return say("gives no keys for S3: a line in it is neither [SECTION] nor NAME = VALUE")
	}
	profile := cmp.Or(variable("AWS_PROFILE"), "default")
	section, err := sections.GetSection(profile)
	if err != nil {
		section, err = sections.GetSection("profile " + profile)
	}
	switch {
	case err != nil && variable("AWS_PROFILE") != "":
		return say("has no section [%s], which AWS_PROFILE names: correct AWS_PROFILE, or add the section", profile)
	case err != nil:
		return say("gives no keys for S3: it has no section [default], and AWS_PROFILE names no other")
	}
	// Unlike String, Value does not expand %(...)s.
	v = credentials.Value{AccessKeyID: section.Key("aws_access_key_id").Value(),
		SecretAccessKey: section.Key("aws_secret_access_key").Value(),
		SessionToken:    section.Key("aws_session_token").Value(), SignerType: credentials.SignatureV4}
	if v.AccessKeyID != "" && v.SecretAccessKey != "" {
		return v, nil
	}
	// The profile may get its keys from an external program or a login instead.
	k.source = &credentials.FileAWSCredentials{Filename: file, Profile: profile}
	if v, err = k.source.RetrieveWithCredContext(cc); err != nil || v.AccessKeyID == "" || v.SecretAccessKey == "" {
		return say("gives no keys for S3: it needs aws_access_key_id and aws_secret_access_key in the section [%s]",
			profile)
	}
	return v, nil
}

// unreadable explains why a credentials file could not be read.
func unreadable(file string, err error) error {
	var failed *os.PathError
	switch {
	case errors.Is(err, os.ErrNotExist):
		return block.Errorf(block.Denied,
			"there are no keys for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or write them to %s", file)
	case errors.Is(err, os.ErrPermission):
		return block.Errorf(block.Denied,
			"%s cannot be read by Firn, which runs as user %d: change the owner or the mode of the file, or of its folder",
			file, os.Geteuid())
	case errors.As(err, &failed):
		err = failed.Err
	}
	return block.Errorf(block.Denied, "%s should hold the keys for S3, and cannot be read: %v", file, err)
}

// IsExpired implements credentials.Provider.
func (k *keyChain) IsExpired() bool { return k.source == nil || k.source.IsExpired() }
