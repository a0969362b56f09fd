// The load generator for both sides of a comparison between plain NATS requests to a ring, and NATS KV or an echo.
//
// It opens one connection to each server and stores every key. It then prints, as JSON, the rate of reads or writes
// and the number of messages that the servers received per request. Any failed request ends the run.
//
// client.go is a link to the example client, which has a main function. Only as a test program can this file share a
// package with it unchanged.
package main

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
)

const timeout = 10 * time.Second

var (
	servers  = flag.String("nats", "", "server URLs, comma-separated")
	monitors = flag.String("monitors", "", "the servers' monitoring URLs, comma-separated")
	ringName = flag.String("ring", "", "the ring to measure")
	example  = flag.Bool("example", false, "use the example client instead of sending to any node")
	echo     = flag.String("echo", "", "the subject prefix of three responders to measure instead of a ring")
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

type exampleStore struct{ cache *Cache }

func (s exampleStore) get(key string) {
	if !must(s.cache.Request("get", key, nil)).Found {
		log.Fatalf("get %s: not found", key)
	}
}

func (s exampleStore) put(key string, value []byte) {
	must(s.cache.Request("set", key, Fields{"value": json.RawMessage(value)}))
}

// Each responder returns a constant of 100 bytes.
type echoStore struct{ connection *nats.Conn }

func (s echoStore) get(key string) {
	s.put(key, []byte(key))
}

func (s echoStore) put(_ string, value []byte) {
	must(s.connection.Request(*echo+"."+strconv.Itoa(rand.IntN(3)), value, timeout))
}

type bucketStore struct{ bucket nats.KeyValue }

func (s bucketStore) get(key string) {
	must(s.bucket.Get(key))
}

func (s bucketStore) put(key string, value []byte) {
	must(s.bucket.Put(key, value))
}

func connect(url string) store {
	connection := must(nats.Connect(url))
	switch {
	case *echo != "":
		return echoStore{connection}
	case *example:
		return exampleStore{must(OpenCache(connection, *ringName))}
	case *bucket == "":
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

// The messages that the servers have received so far, from clients and from each other.
func receivedMessages() int64 {
	var total int64
	for url := range strings.SplitSeq(*monitors, ",") {
		response := must((&http.Client{Timeout: timeout}).Get(url + "/varz"))

		var counts struct {
			Received int64 `json:"in_msgs"`
		}
		if err := json.NewDecoder(response.Body).Decode(&counts); err != nil {
			log.Fatal(err)
		}

		response.Body.Close()
		total += counts.Received
	}

	return total
}

func TestMain(*testing.M) {
	flag.Parse()
	if *servers == "" || *monitors == "" {
		log.Fatal("-nats and -monitors are required")
	}

	var stores []store
	for url := range strings.SplitSeq(*servers, ",") {
		stores = append(stores, connect(url))
	}

	value := []byte(`"` + strings.Repeat("v", *size-2) + `"`)
	if *victim != 0 {
		measureCrash(stores, value)
		return
	}

	runCallers(stores, func(caller int, target store) {
		for number := caller; number < *keys; number += *inFlight {
			target.put(keyName(number), value)
		}
	})

	var completed atomic.Int64
	receivedBefore := receivedMessages()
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

	requests := float64(completed.Load())
	perSecond := requests / time.Since(began).Seconds()
	messages := float64(receivedMessages()-receivedBefore) / requests
	fmt.Printf("{\"per_second\": %f, \"messages\": %f}\n", perSecond, messages)
}
