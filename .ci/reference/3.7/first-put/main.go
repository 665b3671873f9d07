// Prints the milliseconds from the start of an embedded etcd to the response to its first put.
package main

import (
	"context"
	"fmt"
	"log"
	"net/url"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func main() {
	started := time.Now()
	config := embed.NewConfig()
	config.Dir = must(os.MkdirTemp("", "etcd-"))
	defer os.RemoveAll(config.Dir)
	config.ListenClientUrls = []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	config.ListenPeerUrls = config.ListenClientUrls
	config.UnsafeNoFsync = true
	config.LogLevel = "fatal"
	member := must(embed.StartEtcd(config))
	defer member.Close()
	<-member.Server.ReadyNotify()
	client := must(clientv3.NewFromURL(member.Clients[0].Addr().String()))
	defer client.Close()
	must(client.Put(context.Background(), "greeting", "hello"))
	fmt.Println(time.Since(started).Milliseconds())
}
