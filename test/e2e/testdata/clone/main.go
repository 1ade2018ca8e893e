package main

import (
	"context"
	"fmt"
	"os"

	"firn.io/firn/api"
	"firn.io/firn/client"
)

func main() {
	ctx := context.Background()
	c := must(client.New(client.Config{Gateways: os.Args[1:]}))
	defer c.Close()
	v := must(c.Clone(ctx, "db@monday", "test"))
	job := must(c.StartJob(ctx, api.JobFlatten, v.Id))
	job = must(c.FollowJob(ctx, job.Id, func(j *api.Job) { fmt.Println(j.Done, "of", j.Total, j.Unit) }))
	fmt.Println(job.Kind, "of", v.Name, "is", job.State)
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
