// The load generator for both sides of a comparison between plain NATS requests to a ring and NATS KV.
//
// It opens one connection to each server, stores every key, and then prints the rate of reads or writes as JSON.
// Any failed request ends the run.
package main

import (
	"bytes"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
)

const timeout = 10 * time.Second

var (
	servers  = flag.String("nats", "", "server URLs, comma-separated")
	ringName = flag.String("ring", "", "the ring to measure")
	bucket   = flag.String("bucket", "", "the KV bucket to measure instead of a ring")
	writes   = flag.Bool("writes", false, "measure writes instead of reads")
	inFlight = flag.Int("in-flight", 8, "concurrent requests")
	keys     = flag.Int("keys", 2000, "distinct keys")
	size     = flag.Int("value-size", 100, "bytes per value")
	duration = flag.Duration("duration", time.Second, "how long to measure")
)

type store interface {
	get(key string)
	put(key string, value []byte)
}

type ringStore struct{ connection *nats.Conn }

func (s ringStore) request(command string, body []byte) []byte {
	reply := must(s.connection.Request(*ringName+"."+command, body, timeout)).Data
	if bytes.Contains(reply, []byte(`"error"`)) {
		log.Fatalf("%s: %s", command, reply)
	}

	return reply
}

func (s ringStore) get(key string) {
	reply := s.request("get", fmt.Appendf(nil, `{"key":"%s"}`, key))
	if len(reply) < *size {
		log.Fatalf("get %s: %s", key, reply)
	}
}

func (s ringStore) put(key string, value []byte) {
	s.request("set", fmt.Appendf(nil, `{"key":"%s","value":%s}`, key, value))
}

type bucketStore struct{ bucket nats.KeyValue }

func (s bucketStore) get(key string) {
	must(s.bucket.Get(key))
}

func (s bucketStore) put(key string, value []byte) {
	must(s.bucket.Put(key, value))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}

	return value
}

func connect(url string) store {
	connection := must(nats.Connect(url))
	if *bucket == "" {
		return ringStore{connection}
	}

	jetStream := must(connection.JetStream(nats.MaxWait(timeout)))
	return bucketStore{must(jetStream.KeyValue(*bucket))}
}

// Runs one caller for each request in flight, spread over the stores, and waits for all of them.
func runCallers(stores []store, work func(caller int, target store)) {
	var callers sync.WaitGroup
	for caller := range *inFlight {
		callers.Go(func() { work(caller, stores[caller%len(stores)]) })
	}

	callers.Wait()
}

func keyName(number int) string {
	return "key-" + strconv.Itoa(number)
}

func main() {
	flag.Parse()
	if *servers == "" {
		log.Fatal("-nats is required")
	}

	var stores []store
	for url := range strings.SplitSeq(*servers, ",") {
		stores = append(stores, connect(url))
	}

	value := []byte(`"` + strings.Repeat("v", *size-2) + `"`)
	runCallers(stores, func(caller int, target store) {
		for number := caller; number < *keys; number += *inFlight {
			target.put(keyName(number), value)
		}
	})

	var completed atomic.Int64
	began := time.Now()
	runCallers(stores, func(_ int, target store) {
		for time.Since(began) < *duration {
			key := keyName(rand.IntN(*keys))
			if *writes {
				target.put(key, value)
			} else {
				target.get(key)
			}

			completed.Add(1)
		}
	})

	fmt.Printf("{\"per_second\": %f}\n", float64(completed.Load())/time.Since(began).Seconds())
}
