package attach

import (
	"context"

	"firn.io/firn/nbd/client"
)

// Dial makes one more connection to the export, for this process's own requests. The connection belongs
// to the device's session, so it is admitted to an exclusive volume. It ends when the device has to
// connect again, and is not replaced. Its requests bypass the kernel's page cache.
func (d *Device) Dial(ctx context.Context) (*client.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, enterTime)
	defer cancel()
	addr := d.Status().Gateway
	return client.Dial(ctx, addr, d.options(addr, MaxConnections))
}
