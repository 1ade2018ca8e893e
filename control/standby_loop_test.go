package control

import (
	"context"
	"errors"
	"testing"

	"firn.io/firn/control/standby"
)

func TestInterruptEndsOnlyTheRunningStep(t *testing.T) {
	var w siteWork
	for _, want := range []error{standby.ErrContended, nil} {
		w.interrupt()
		_, err := w.step(t.Context(), func(ctx context.Context) (bool, error) {
			if want != nil {
				w.interrupt()
			}
			return false, ctx.Err()
		})
		if !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}
