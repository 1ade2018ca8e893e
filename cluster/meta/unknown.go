package meta

import (
	"bytes"
	"encoding/json"
)

// unknownFields are the fields of a record that this build does not know. A newer build wrote them,
// and they are kept when the record is written again.
type unknownFields map[string]json.RawMessage

// plainVolume is a VolumeMeta without the methods below.
type plainVolume VolumeMeta

// UnmarshalJSON implements json.Unmarshaler. It keeps unknown fields of the volume itself, but not
// those of values within it.
func (v *VolumeMeta) UnmarshalJSON(object []byte) error {
	var out plainVolume
	if decodeStrictly(object, &out) != nil { // rare; the cause may be just an unknown field
		out = plainVolume{}
		if err := json.Unmarshal(object, &out); err != nil {
			return err
		}
		if err := json.Unmarshal(object, &out.unknown); err != nil {
			return err
		}
		for name := range out.unknown {
			// Test whether the field is known by decoding null into it, which every known field accepts.
			if decodeStrictly(encode(map[string]any{name: nil}), &plainVolume{}) == nil {
				delete(out.unknown, name)
			}
		}
	}
	*v = VolumeMeta(out)
	return nil
}

// decodeStrictly returns an error if the object has a field that v does not have.
func decodeStrictly(object []byte, v *plainVolume) error {
	d := json.NewDecoder(bytes.NewReader(object))
	d.DisallowUnknownFields()
	return d.Decode(v)
}

// MarshalJSON implements json.Marshaler. Unknown fields follow the others, sorted by name.
func (v VolumeMeta) MarshalJSON() ([]byte, error) {
	object, err := json.Marshal(plainVolume(v))
	if err != nil || len(v.unknown) == 0 {
		return object, err
	}
	more, err := json.Marshal(v.unknown)
	return append(append(object[:len(object)-1], ','), more[1:]...), err
}
