package attach

import (
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"

	"firn.io/firn/internal/block"
)

const (
	// maxKeyBytes limits a key, so that a wrong file such as /dev/urandom is noticed.
	maxKeyBytes = 64 << 10
	// minKeyBytes is the shortest key with which a volume is formatted: see luksFormat.
	minKeyBytes = 32
	// standardInput is the key file name for standard input. The background process gets its key that way.
	standardInput = "-"
)

// KeyOptions say whether a volume is encrypted, and where its key comes from.
type KeyOptions struct {
	Encrypt bool
	// File holds the key; "-" is standard input. Command is a shell command that prints it.
	File, Command string
}

func (k *KeyOptions) check() (err error) {
	switch {
	case k.File != "" && k.Command != "":
		return block.Errorf(block.Invalid, "give either --key-file or --key-command")
	case k.Encrypt && k.File == "" && k.Command == "":
		return block.Errorf(block.Invalid,
			"--encrypt needs --key-file or --key-command; `openssl rand -hex 32 > FILE` makes a key")
	case !k.Encrypt && (k.File != "" || k.Command != ""):
		return block.Errorf(block.Invalid, "a key is given, but nothing would be encrypted: add --encrypt")
	case k.File != "" && k.File != standardInput:
		k.File, err = filepath.Abs(k.File)
	}
	return err
}

// read returns the key of a volume, byte for byte: a final newline is part of it, as for cryptsetup.
// The key command's complaints go to stderr.
func (k *KeyOptions) read(ctx context.Context, volume string, stderr io.Writer) ([]byte, error) {
	switch {
	case k.Command != "":
		return k.run(ctx, volume, stderr)
	case k.File == standardInput:
		return readKey(ctx, "standard input", os.Stdin)
	}
	f, err := os.Open(k.File)
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "--key-file")
	}
	defer f.Close()
	return readKey(ctx, "--key-file "+k.File, f)
}

// run runs the key command. Errors do not quote it, because it may contain a secret.
func (k *KeyOptions) run(ctx context.Context, volume string, stderr io.Writer) ([]byte, error) {
	cmd := exec.CommandContext(ctx, "/bin/sh", "-c", k.Command)
	cmd.Env = append(os.Environ(), "FIRN_VOLUME="+volume)
	cmd.Stdin, cmd.Stderr = os.Stdin, stderr
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, block.Wrap(block.Invalid, err, "--key-command")
	}
	key, err := readKey(ctx, "the output of --key-command", out)
	out.Close() // ends a command that prints too much
	if failed := cmd.Wait(); failed != nil && len(key) <= maxKeyBytes {
		clear(key)
		return nil, block.Wrap(block.Denied, failed, "--key-command gave no key for volume %s", volume)
	}
	return key, err
}

// readKey reads a key to its end. If it is too long, readKey returns its beginning with the error.
func readKey(ctx context.Context, from string, r io.Reader) ([]byte, error) {
	var key []byte
	err := interruptible(ctx, func() (err error) {
		key, err = io.ReadAll(io.LimitReader(r, maxKeyBytes+1))
		return err
	})
	switch {
	case err != nil:
		return nil, block.Wrap(block.Invalid, err, "read %s", from)
	case len(key) == 0:
		return nil, block.Errorf(block.Invalid, "%s is empty, and should be the key", from)
	case len(key) > maxKeyBytes:
		return key, block.Errorf(block.Invalid, "%s is no key: it has more than %d bytes", from, maxKeyBytes)
	}
	return key, nil
}
