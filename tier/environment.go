package tier

import (
	"errors"
	"io"
	"os"
	"strings"
)

// variable returns the value of an environment variable, without the blanks and line ends that env files leave.
func variable(name string) string { return strings.TrimSpace(os.Getenv(name)) }

// Limits of the files that the environment names.
const (
	maxCredentialsBytes = 1 << 20
	maxBundleBytes      = 4 << 20
)

// readAtMost reads a file, unless it has more than limit bytes.
func readAtMost(path string, limit int64) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, limit+1))
	if err == nil && int64(len(content)) > limit {
		err = &os.PathError{Op: "read", Path: path, Err: errors.New("it is too large, so it is probably the wrong file")}
	}
	return content, err
}
