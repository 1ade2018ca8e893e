// Command life validates a gateway's OpenAPI document, and takes a volume through its life with a client that was
// generated from it. Each answer must match the document. The arguments are the gateway's URL and a token.
package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/getkin/kin-openapi/openapi3filter"
	"github.com/getkin/kin-openapi/routers"
	"github.com/getkin/kin-openapi/routers/gorillamux"
)

var ctx = context.Background()

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func expect(ok bool) {
	if !ok {
		panic("the last answer is wrong")
	}
}

type validating struct{ routers.Router }

func (v validating) Do(r *http.Request) (*http.Response, error) {
	route, _, err := v.FindRoute(r)
	if err != nil {
		return nil, err
	}
	r.Header.Set("Authorization", "Bearer "+os.Args[2])
	answer := must(http.DefaultClient.Do(r))
	body := must(io.ReadAll(answer.Body))
	answer.Body.Close()
	answer.Body = io.NopCloser(bytes.NewReader(body))
	fmt.Printf("%s %s: %d %.100s\n", r.Method, r.URL.Path, answer.StatusCode, bytes.TrimSpace(body))
	in := &openapi3filter.ResponseValidationInput{Status: answer.StatusCode, Header: answer.Header,
		RequestValidationInput: &openapi3filter.RequestValidationInput{Request: r, Route: route}}
	return answer, openapi3filter.ValidateResponse(ctx, in.SetBodyBytes(body))
}

func main() {
	base := os.Args[1]
	document := must(openapi3.NewLoader().LoadFromURI(must(url.Parse(base + "/v1/openapi.json"))))
	must(0, document.Validate(ctx))
	for _, schema := range document.Components.Schemas {
		schema.Value.WithoutAdditionalProperties()
	}
	doer := validating{must(gorillamux.NewRouter(document))}
	c := must(NewClientWithResponses(base, WithHTTPClient(doer)))

	create := func(key string) *AdminCreateVolumeReply {
		return must(c.AdminCreateVolumeWithResponse(ctx, &AdminCreateVolumeParams{IdempotencyKey: &key},
			AdminCreateVolumeJSONRequestBody{Name: new("a"), SizeBytes: new(int64(1 << 20))}))
	}
	id := *create("one").JSON200.Id
	expect(*create("one").JSON200.Id == id)
	expect(create("two").JSONDefault.Code == "exists")
	expect(*must(c.AdminResizeVolumeWithResponse(ctx, "a",
		AdminResizeVolumeJSONRequestBody{SizeBytes: new(int64(5 << 30))})).JSON200.SizeBytes == 5<<30)
	expect(*must(c.AdminSetVolumeWithResponse(ctx, "a",
		AdminSetVolumeJSONRequestBody{QuotaBytes: new(int64(1 << 30))})).JSON200.QuotaBytes == 1<<30)
	expect(*must(c.SnapshotsCreateSnapshotWithResponse(ctx, nil,
		SnapshotsCreateSnapshotJSONRequestBody{Name: new("a@s")})).JSON200.Name == "s")
	expect(*must(c.SnapshotsCloneSnapshotWithResponse(ctx, "a@s", nil,
		SnapshotsCloneSnapshotJSONRequestBody{Volume: new("b")})).JSON200.Parent == "a@s")
	for _, work := range [][2]string{{"flatten", "b"}, {"revert", "a@s"}} {
		request := JobsStartJobJSONRequestBody{Kind: &work[0], Name: &work[1]}
		job := must(c.JobsStartJobWithResponse(ctx, nil, request)).JSON200
		for *job.State == "running" {
			job = must(c.JobsGetJobWithResponse(ctx, *job.Id, &JobsGetJobParams{Wait: new(true)})).JSON200
		}
		expect(*job.State == "done")
	}
	expect(*must(c.ImagesUploadWithBodyWithResponse(ctx, "c", nil, "application/octet-stream",
		bytes.NewReader(make([]byte, 1000)))).JSON200.SizeBytes == 1024)
	expect(len(*must(c.AdminListVolumesWithResponse(ctx, nil)).JSON200.Volumes) == 3)

	for path, item := range document.Paths.Map() {
		if path = strings.Replace(path, "{name}", "c", 1); item.Get != nil && !strings.Contains(path, "{") {
			expect(must(doer.Do(must(http.NewRequest("GET", base+path, nil)))).StatusCode != 500)
		}
	}

	expect(*must(c.TrashAdminRemoveWithResponse(ctx, "a", nil)).JSON200.Was == "a")
	expect(*must(c.TrashAdminRestoreWithResponse(ctx, "a", TrashAdminRestoreJSONRequestBody{})).JSON200.Id == id)
	expect(*must(c.AdminRenameVolumeWithResponse(ctx, "a",
		AdminRenameVolumeJSONRequestBody{NewName: new("z")})).JSON200.Name == "z")
	expect(must(c.AdminRemoveVolumeWithResponse(ctx, "z", AdminRemoveVolumeJSONRequestBody{Id: &id})).JSON200 != nil)
	expect(must(c.AdminShowVolumeWithResponse(ctx, "z")).JSONDefault.Code == "not_found")
}
