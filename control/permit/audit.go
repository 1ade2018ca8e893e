package permit

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"

	"firn.io/firn/api"
	"firn.io/firn/gateway/peers"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/block"
)

// loggedTexts are the only string fields of requests that reach the audit log. Bytes never do.
var loggedTexts = []protoreflect.Name{
	"group", "keep", "store_name",
	"address", "cidr", "disk", "folder", "gateway", "grant", "host", "id", "initiator", "kind", "lost", "mode",
	"name", "names", "new_name", "node", "pattern", "role", "schedule", "target", "volume", "volume_id", "volume_ids",
	"who",
}

// withheld stands for a secret.
const withheld = "(secret)"

func descriptorOf(method string) protoreflect.MethodDescriptor {
	name := strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", ".")
	found, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	m, _ := found.(protoreflect.MethodDescriptor)
	return m
}

// changes reports whether a call of the table may have side effects.
func changes(method string) bool {
	options, _ := descriptorOf(method).Options().(*descriptorpb.MethodOptions)
	return options.GetIdempotencyLevel() != descriptorpb.MethodOptions_NO_SIDE_EFFECTS
}

// description is a request as the audit log has it.
type description struct {
	fields []string
	// secrets are the texts that were left out. An error may quote them.
	secrets []string
}

func (d *description) addMessage(m protoreflect.Message) {
	for i, fields := 0, m.Descriptor().Fields(); i < fields.Len(); i++ {
		switch f := fields.Get(i); {
		case !m.Has(f) || f.IsMap():
		case f.IsList():
			for k, list := 0, m.Get(f).List(); k < list.Len(); k++ {
				d.add(f, list.Get(k))
			}
		default:
			d.add(f, m.Get(f))
		}
	}
}

func (d *description) add(f protoreflect.FieldDescriptor, v protoreflect.Value) {
	switch kind := f.Kind(); {
	case kind == protoreflect.MessageKind:
		d.addMessage(v.Message())
	case kind == protoreflect.BytesKind:
	case kind == protoreflect.StringKind && !slices.Contains(loggedTexts, f.Name()):
		d.secrets = append(d.secrets, v.String())
	default:
		d.note(string(f.Name()), v.String())
	}
}

// note adds a field. It quotes a value that could pass for several.
func (d *description) note(name, value string) {
	format := "%s=%s"
	if strings.ContainsAny(value, ` ="`) {
		format = "%s=%q"
	}
	d.fields = append(d.fields, fmt.Sprintf(format, name, authz.WithoutTokens(value)))
}

// failure returns err without secrets. If the request has any, that leaves only the kind of an error about its
// input, since such an error may quote a part of one.
func (d *description) failure(err error) error {
	text := err.Error()
	if len(d.secrets) > 0 && errors.Is(err, block.Invalid) {
		text = "the request is not valid"
	}
	// One pass, the longest first: a secret may be part of another, or of what replaces it.
	slices.SortFunc(d.secrets, func(a, b string) int { return len(b) - len(a) })
	var pairs []string
	for _, secret := range d.secrets {
		if secret != "" && strings.Contains(text, secret) {
			pairs = append(pairs, secret, withheld)
		}
	}
	text = strings.NewReplacer(pairs...).Replace(text)
	return block.Errorf(block.KindOf(err), "%s", authz.WithoutTokens(text))
}

// routine reports whether a call has only asked, or has continued what an earlier call began.
func routine(method string, request, answer any) bool {
	switch r := request.(type) {
	case interface{ GetDryRun() bool }:
		return r.GetDryRun()
	case *api.TierRequest:
		return method == api.Admin_Tier_FullMethodName && r.Volume == ""
	case *api.ReportBackupRequest:
		return r.Taken == 0 && r.Error == ""
	case *api.RevertVolumeRequest:
		return r.Continues && !r.Abandon
	case *api.WarmCacheRequest:
		return r.From > 0
	case *api.FlattenVolumeRequest:
		step, _ := answer.(*api.FlattenVolumeResponse)
		return r.From > 0 && step.GetNext() < step.GetSize()
	}
	return false
}

// passedOn are the changes that one gateway passes on to another. All others are logged, whoever claims to make them.
var passedOn = []string{
	api.Admin_DetachVolume_FullMethodName, api.Admin_ResizeVolume_FullMethodName, api.Admin_SetVolume_FullMethodName,
	api.Snapshots_CreateSnapshots_FullMethodName, api.Snapshots_FlattenVolume_FullMethodName,
	api.Snapshots_MakeTemplate_FullMethodName, api.ISCSIAdmin_CloseSession_FullMethodName,
}

// forwarded reports whether another gateway makes the call, and so has logged what caused it.
func (c *check) forwarded() bool {
	if !peers.FromGateway(c.ctx) || !slices.Contains(passedOn, c.method) {
		return false
	}
	return c.who.Builtin == authz.Member || c.door.Listener == OfGateway &&
		(c.who.Builtin != "" || c.guard.Allows(c.who, authz.Replicate, authz.Volume{}))
}

// beginAudit notes a request before its handler can change it. finish logs the call, if it is a change.
func (c *check) beginAudit(request any) (finish func(answer any, err error)) {
	if !changes(c.method) || c.row.periodic || c.forwarded() || c.right == authz.Replicate && peers.FromGateway(c.ctx) {
		return func(any, error) {}
	}
	var d description
	if m, ok := request.(proto.Message); ok {
		d.addMessage(m.ProtoReflect())
	}
	if r, ok := request.(interface{ GetVolume() string }); ok {
		c.subject = cmp.Or(c.subject, asWritten(r.GetVolume()))
	}
	return func(answer any, err error) {
		if routine(c.method, request, answer) || c.right == anybody && errors.Is(err, block.Denied) {
			return // in the second case, the handler's question to the guard has logged it
		}
		e := authz.Event{Request: c.request(c.right, c.subject), Result: authz.Done}
		if err != nil {
			e.Result, e.Err = authz.Failed, d.failure(err)
		} else {
			e.Volume = cmp.Or(d.addOutcome(answer), e.Volume)
		}
		if e.Volume.Name == "" && !e.Volume.ID.IsZero() && err == nil {
			v, _ := c.byID(e.Volume.ID.String()) // without it, the entry has only the UUID
			e.Volume.Name = v.GrantName()
		}
		e.Detail = strings.Join(d.fields, " ")
		c.guard.Audit(e)
	}
}

// addOutcome names what a request with patterns or UUIDs has hit, and returns the first volume.
func (d *description) addOutcome(answer any) (first authz.Volume) {
	volume := func(name, id string) authz.Volume { return authz.Volume{Name: name, ID: asWritten(id).ID} }
	var hit description
	switch m := answer.(type) {
	case *api.Volume:
		return volume(m.Name, m.Id)
	case *api.TrashedVolume:
		return volume(m.Was, m.Volume.GetId())
	case *api.Job:
		return volume(m.Volume, m.VolumeId)
	case *api.ListTrashResponse:
		for _, v := range m.Volumes {
			first = cmp.Or(first, volume(v.Was, v.Volume.GetId()))
			hit.note("deleted", v.Was)
		}
	case *api.ListSnapshotsResponse:
		for _, s := range m.Snapshots {
			first = cmp.Or(first, volume(s.Volume, ""))
			hit.note("snapshot", s.Volume+"@"+s.Name)
		}
	}
	d.fields = append(hit.fields, d.fields...) // the log cuts long texts short
	return first
}
