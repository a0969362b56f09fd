// Uses the cache with the standard NATS client. Start a ring, then: go mod init example && go mod tidy && go run .
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"hash/fnv"
	"log"
	"os"
	"regexp"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	ring       = "cache-platform"
	partitions = 64
	timeout    = 6 * time.Second // longer than the node's own 5 s deadline
)

type response struct {
	Found  bool   `json:"found"`
	Value  any    `json:"value"`
	Permit string `json:"permit"`
	Error  *struct {
		Code    string `json:"code"`
		Message string `json:"message"`
	} `json:"error"`
}

type rejected struct{ status, code, message string }

func (r rejected) Error() string { return r.message }

func request(nc *nats.Conn, subject, payload string, headers nats.Header) (response, error) {
	var got response
	reply, err := nc.RequestMsg(&nats.Msg{Subject: subject, Data: []byte(payload), Header: headers}, timeout)
	if err != nil {
		return got, err
	}
	if err := json.Unmarshal(reply.Data, &got); err != nil {
		return got, err
	}
	if status := reply.Header.Get("Nats-Service-Error-Code"); status != "" && got.Error != nil {
		return got, rejected{status, got.Error.Code, got.Error.Message}
	}
	return got, nil
}

func must(got response, err error) response {
	if err != nil {
		log.Fatal(err)
	}
	return got
}

// Returns the value. On a miss, one caller in the whole ring loads it while the others wait.
func getOrLoad(nc *nats.Conn, key string, load func() (any, error)) (any, error) {
	query, _ := json.Marshal(map[string]any{"key": key})
	for {
		got, err := request(nc, ring+".get-or-load", string(query), nil)
		var failure rejected
		if errors.As(err, &failure) && failure.code == "loading" {
			continue // another caller is loading the value
		}
		if err != nil || got.Permit == "" {
			return got.Value, err // nil if the key is cached as not found
		}
		value, err := load()
		if err != nil {
			permit, _ := json.Marshal(map[string]any{"key": key, "if_version": got.Permit})
			request(nc, ring+".give-up", string(permit), nil) // if this fails, the permit expires by itself
			return nil, err
		}
		loaded, _ := json.Marshal(map[string]any{"key": key, "value": value, "ttl": 60, "if_version": got.Permit})
		_, err = request(nc, ring+".set", string(loaded), nil)
		if errors.As(err, &failure) && failure.code == "precondition_failed" {
			err = nil // the key was written during the load
		}
		return value, err
	}
}

var tag = regexp.MustCompile(`^[^{]*\{([^}]+)\}`)

// FNV-1a (32 bit) of the key, or of its {tag}, modulo the number of partitions.
func partition(key string) uint32 {
	if found := tag.FindStringSubmatch(key); found != nil {
		key = found[1]
	}
	hash := fnv.New32a()
	hash.Write([]byte(key))
	return hash.Sum32() % partitions
}

func main() {
	url := os.Getenv("NATS_URL")
	if url == "" {
		url = nats.DefaultURL
	}
	nc, err := nats.Connect(url)
	if err != nil {
		log.Fatal(err)
	}
	defer nc.Close()

	// Through any node, with the key in the JSON.
	must(request(nc, ring+".set", `{"key":"user:1","value":"Alice","ttl":60}`, nil))
	fmt.Println("any node:", must(request(nc, ring+".get", `{"key":"user:1"}`, nil)).Value)

	// Key in the subject: one hop if the server has the subject mapping.
	must(request(nc, ring+".key.set.user:2", "Bob", nats.Header{"Nats-Ring-Ttl": {"60"}}))
	value := must(request(nc, ring+".key.get.user:2", "", nil)).Value
	must(request(nc, ring+".key.delete.user:2", "", nil))
	then := "nothing"
	if must(request(nc, ring+".key.get.user:2", "", nil)).Found {
		then = "still there"
	}
	fmt.Printf("key in the subject: %v, then %s\n", value, then)

	// Partition computed by the client: one hop without a mapping.
	number := partition("user:1")
	got := must(request(nc, fmt.Sprintf("%s.p.%d.get.user:1", ring, number), "", nil))
	fmt.Printf("partition %d: %v\n", number, got.Value)

	slowQuery := func() (any, error) { return 42, nil }
	first, err := getOrLoad(nc, "report", slowQuery)
	if err != nil {
		log.Fatal(err)
	}
	second, err := getOrLoad(nc, "report", slowQuery)
	if err != nil {
		log.Fatal(err)
	}
	must(request(nc, ring+".key.delete.report", "", nil))
	fmt.Printf("loaded once: %v, then %v\n", first, second)

	var failure rejected
	_, err = request(nc, ring+".key.set.user:3", "Carol", nats.Header{"Nats-Ring-Ttl": {"-1"}})
	if errors.As(err, &failure) {
		fmt.Println("rejected:", failure.status, failure.code)
	}

	_, err = request(nc, "no-such-ring.key.get.user:1", "", nil)
	if errors.Is(err, nats.ErrNoResponders) {
		fmt.Println("no responders: not executed") // nats.ErrTimeout: possibly executed
	}
}
