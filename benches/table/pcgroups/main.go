// One of three members of a static pcgroups group on the stream BENCH, as a peer for workers.py.
//
// Arguments: NATS GROUP MEMBER MAX_ACK_PENDING. Prints its count of messages when that changes.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/pcgroups"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx, group, member := context.Background(), os.Args[2], os.Args[3]
	js := must(jetstream.New(must(nats.Connect(os.Args[1]))))
	if member == "m1" {
		must(pcgroups.CreateStatic(ctx, js, "BENCH", group, 64, []string{"bench.*"}, []string{"m1", "m2", "m3"}, nil))
	}
	var handled atomic.Int64
	config := jetstream.ConsumerConfig{AckPolicy: jetstream.AckExplicitPolicy, MaxAckPending: must(strconv.Atoi(os.Args[4]))}
	must(pcgroups.StaticConsume(ctx, js, "BENCH", group, member, func(message jetstream.Msg) {
		must(handled.Add(1), message.Ack())
	}, config))
	for printed := int64(-1); ; time.Sleep(10 * time.Millisecond) {
		if count := handled.Load(); count != printed {
			printed = count
			fmt.Println(count)
		}
	}
}
