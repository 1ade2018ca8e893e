package rest

import (
	_ "embed"
	"net/http"
)

//go:generate sh -c "protoc -I ../../api --include_source_info -o /dev/stdout ../../api/*.proto | go run ./openapi ../../api/rest.yaml openapi/base.yaml openapi.json"

const documentPath = "/v1/openapi.json"

//go:embed openapi.json
var document []byte

func serveDocument(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(document) // fails only if the caller has left
}
