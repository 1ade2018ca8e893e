package meta

import (
	"context"
	"strings"
)

// Hidden stands for the name of a volume that a caller may not see.
const Hidden = "(hidden)"

// Scope confines the catalog's functions to the volumes of one caller.
type Scope struct {
	// Finds selects the volumes that a name, or the UUID of a snapshot, can lead to. It is asked at each lookup, so
	// a rename after a check of access cannot turn a call to another's volume. Lists and GetVolume ignore it.
	Finds func(*VolumeMeta) bool
	// Shows selects the volumes that messages may name.
	Shows func(*VolumeMeta) bool
}

type scopeKey struct{}

// Within returns a context whose lookups are confined to s.
func Within(ctx context.Context, s Scope) context.Context {
	return context.WithValue(ctx, scopeKey{}, s)
}

// Confined reports whether ctx has a Scope.
func Confined(ctx context.Context) bool { return ctx.Value(scopeKey{}) != nil }

func inScope(ctx context.Context, v *VolumeMeta) bool {
	s, confined := ctx.Value(scopeKey{}).(Scope)
	return !confined || s.Finds(v)
}

// Mask replaces the names of the volumes that the Scope of ctx does not show. They must not be stored afterwards.
func Mask(ctx context.Context, volumes []VolumeMeta) {
	s, confined := ctx.Value(scopeKey{}).(Scope)
	for i := range volumes {
		if v := &volumes[i]; confined && !s.Shows(v) {
			if v.Name = Hidden; v.Trash != nil {
				v.Trash = &TrashMeta{Name: Hidden, Hours: v.Trash.Hours}
			}
		}
	}
}

// GrantName returns the name that grants go by: the former one of a volume in the trash, and the final one of a
// volume that an import or a restore still fills.
func (v *VolumeMeta) GrantName() string {
	name := v.Name
	if v.Trash != nil {
		name = v.Trash.Name
	}
	if v.Unfinished {
		return strings.TrimSuffix(name, ".part")
	}
	return name
}

// IsGrantName reports whether the GrantName of any volume with that name is the name itself.
func IsGrantName(name string) bool {
	return !strings.HasSuffix(name, ".part") && !strings.Contains(name, removedMark)
}

// FindAnyVolume is like FindVolume, but also finds a volume by the name that it has in the trash.
func FindAnyVolume(ctx context.Context, s Store, name string) (VolumeMeta, error) {
	v, _, err := namedVolume(ctx, s, name)
	return v, err
}
