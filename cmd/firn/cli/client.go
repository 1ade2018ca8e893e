package cli

import (
	"context"
	"fmt"
	"io"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/attach"
	"firn.io/firn/host/locate"
)

func joinAsClient(ctx context.Context, r *term.Remote, join func(context.Context) (locate.Enrolled, error)) error {
	var v locate.Enrolled
	if err := r.Waiting(ctx, "joining the cluster", func(ctx context.Context) (err error) {
		v, err = join(ctx)
		return err
	}); err != nil {
		return err
	}
	return r.Print(v, func(w io.Writer) {
		fmt.Fprintf(w, "joined as a client (%s); the profile is in %s\n", v.Rights(), v.Profile)
	})
}

// leaveAsClient reports whether the machine was a client.
func leaveAsClient(ctx context.Context, r *term.Remote, consent term.Consent) (was bool, _ error) {
	dir, err := attach.Unenroll(ctx, r.Search, attach.DefaultRunDir, func(dir string) error {
		return r.Confirm(ctx, consent, term.Question{Text: "This deletes the client's certificate in " + dir + "."})
	})
	if dir == "" {
		return false, err
	}
	return true, r.Print(map[string]string{"profile": dir}, func(w io.Writer) {
		fmt.Fprintf(w, "no longer a client: %s is deleted\n", dir)
	})
}
