package main

import (
	"context"
	"log"
	"os"

	"firn.io/firn/client"
)

func main() {
	ctx, show := context.Background(), func(j *client.Job) { log.Println(j.Done, "of", j.Total) }
	if c, err := client.New(client.Config{Gateways: os.Args[1:]}); err != nil {
		log.Fatal(err)
	} else if v, err := c.Clone(ctx, "db@monday", "test"); err != nil {
		log.Fatal(err)
	} else if _, err := c.RunJob(ctx, "flatten", v.Id, show); err != nil {
		log.Fatal(err)
	}
}
