package cli

import (
	"encoding/json"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/internal/apijson"
)

// JSON returns a message of the admin API as --json shows it.
func JSON(m proto.Message) json.Marshaler { return apijson.Of(m) }

// List marshals each message with [JSON]. It is never null.
type List[M proto.Message] []M

// MarshalJSON implements json.Marshaler.
func (l List[M]) MarshalJSON() ([]byte, error) {
	return json.Marshal(apijson.Each(l, func(m M) json.Marshaler { return JSON(m) }))
}

func listOf[M proto.Message](all []M) List[M] { return all }
