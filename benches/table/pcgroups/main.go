// One of three members of a static pcgroups group on the stream BENCH, as a peer for workers.py.
//
// Arguments: NATS GROUP MEMBER. Prints its count of messages when that changes. Like the ring, it reads ahead, handles a
// key's messages one at a time, and records its progress in bulk.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/pcgroups"
)

const (
	messagesPerAck    = 500
	unacknowledgedMax = 8192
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
		must(pcgroups.CreateStatic(ctx, js, "BENCH", group, 3, []string{"bench.*"}, []string{"m1", "m2", "m3"}, nil))
	}
	var handled atomic.Int64
	config := jetstream.ConsumerConfig{AckPolicy: jetstream.AckAllPolicy, MaxAckPending: unacknowledgedMax}
	must(pcgroups.StaticConsume(ctx, js, "BENCH", group, member, func(message jetstream.Msg) {
		count := handled.Add(1)
		if count%messagesPerAck == 0 || must(message.Metadata()).NumPending == 0 {
			must(count, message.Ack())
		}
	}, config))
	for printed := int64(-1); ; time.Sleep(10 * time.Millisecond) {
		if count := handled.Load(); count != printed {
			printed = count
			fmt.Println(count)
		}
	}
}
