package locate

import (
	"path/filepath"
	"strconv"
	"sync"
	"testing"
)

func TestLoginsAtOnceAreAllKept(t *testing.T) {
	const clusters = 8
	l := Logins(filepath.Join(t.TempDir(), "firn", "logins.json"))
	var commands sync.WaitGroup
	for i := range clusters {
		commands.Go(func() {
			id := strconv.Itoa(i)
			if err := l.Save(Destination{Profile: id}, id, "token"); err != nil {
				t.Error(err)
			}
		})
	}
	commands.Wait()
	if all, err := l.load(); len(all) != clusters {
		t.Errorf("%d of %d logins are kept: %v", len(all), clusters, err)
	}
}
