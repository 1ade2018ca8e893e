package csi

import (
	"context"
	"strconv"

	"firn.io/firn/host/attach"
	"firn.io/firn/internal/block"
)

const (
	// encryptedKey is the StorageClass parameter that turns on encryption. It is passed to the Kubernetes nodes in
	// the volume's context, because the Firn cluster does not know which volumes are encrypted.
	encryptedKey = "encrypted"
	// secretKey is the entry of the node-stage Secret that has the key.
	secretKey = "key"
)

// isEncrypted reports whether the parameters of a StorageClass, or the context of a volume, ask for encryption.
func isEncrypted(parameters map[string]string) (bool, error) {
	text, ok := parameters[encryptedKey]
	if !ok {
		return false, nil
	}
	on, err := strconv.ParseBool(text)
	if err != nil {
		return false, block.Errorf(block.Invalid, `parameter %s is %.80q: write "true" or "false"`, encryptedKey, text)
	}
	return on, nil
}

// keyOf returns the key of a volume, or nil if the volume is not encrypted.
func keyOf(context, secrets map[string]string) ([]byte, error) {
	encrypted, err := isEncrypted(context)
	key := secrets[secretKey]
	switch {
	case err != nil:
		return nil, err
	case encrypted && key == "":
		return nil, block.Errorf(block.Invalid,
			"the volume is encrypted, and the request has no key: the StorageClass must name a Secret with the entry %q, in csi.storage.k8s.io/node-stage-secret-name and csi.storage.k8s.io/node-stage-secret-namespace",
			secretKey)
	case encrypted:
		return []byte(key), nil
	case key != "":
		return nil, block.Errorf(block.Invalid,
			`the request has a key, but the volume would not be encrypted: make the claim again, with encrypted: "true" in its StorageClass`)
	}
	return nil, nil
}

// checkEncryption refuses a clone of a snapshot that no node could stage. Only the content tells whether that is
// encrypted. A controller that cannot read it leaves the check to the node.
func (c *controllerService) checkEncryption(ctx context.Context, snapshot string, p volumePlan) error {
	if !p.encrypted && !p.mounted {
		return nil
	}
	switch head, err := c.nbd.ReadHead(ctx, c.remote.Found, snapshot); {
	case err != nil:
		c.log.Warn("cannot tell whether the source of a clone is encrypted", "volume", p.from.volume, "err", err)
	case p.encrypted && !attach.IsLUKS(head) && !isZero(head):
		return block.Errorf(block.Invalid,
			"volume %s is not encrypted, so its copy cannot be: use the class of the origin, or copy the files to a new claim",
			p.from.volume)
	case !p.encrypted && attach.IsLUKS(head):
		return block.Errorf(block.Invalid,
			`volume %s is encrypted, and so is its copy: use a class with encrypted: "true" and the Secret of the origin`,
			p.from.volume)
	}
	return nil
}
