package tier

import "testing"

// TestPrintedURLsAreTaken: the URL that a folder prints leads to that folder again.
func TestPrintedURLsAreTaken(t *testing.T) {
	for _, address := range []string{"file:///mnt/a b", "file:///mnt/h%23y", "file:///mnt/100%25", "file:///mnt/%3F"} {
		b, err := OpenBucket(address)
		if err != nil {
			t.Fatal(err)
		}
		if b.String() != address {
			t.Errorf("%s is printed as %s", address, b)
		}
	}
}
