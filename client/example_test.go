package client_test

import (
	"context"
	"errors"
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/client"
)

// exampleClient stands for client.New with the addresses of a cluster.
func exampleClient() (c *client.Client, stop func()) {
	g := startGateway("127.0.0.1:0", nil)
	c, err := client.New(client.Config{Gateways: []string{g.addr}})
	if err != nil {
		panic(err)
	}
	return c, func() { c.Close(); g.stop() }
}

func ExampleNew() {
	a, b := startGateway("127.0.0.1:0", nil), startGateway("127.0.0.1:0", nil)
	defer b.stop()

	c, err := client.New(client.Config{Gateways: []string{a.addr, b.addr}})
	if err != nil {
		panic(err)
	}
	defer c.Close()

	a.stop() // the call goes to b
	v, err := c.Admin.ShowVolume(context.Background(), &api.ShowVolumeRequest{Name: "db"})
	if err != nil {
		panic(err)
	}
	fmt.Println(v.Name, v.SizeBytes)
	// Output: db 1073741824
}

func ExampleClient_Clone() {
	c, stop := exampleClient()
	defer stop()

	v, err := c.Clone(context.Background(), "db@monday", "test")
	if errors.Is(err, client.ErrOutcomeUnknown) {
		v, err = c.Volume(context.Background(), "test")
	}
	if err != nil {
		panic(err)
	}
	fmt.Println(v.Name, "is a clone of", v.Parent)
	// Output: test is a clone of db@monday
}

func ExampleClient_Volume() {
	c, stop := exampleClient()
	defer stop()

	if _, err := c.Volume(context.Background(), "mail"); errors.Is(err, client.ErrNotFound) {
		fmt.Println(err)
	}
	// Output: there is no volume "mail"
}

func ExampleClient_AllVolumes() {
	c, stop := exampleClient()
	defer stop()

	for v, err := range c.AllVolumes(context.Background()) {
		if err != nil {
			panic(err)
		}
		fmt.Println(v.Name)
	}
	// Unordered output:
	// db
	// web
}
