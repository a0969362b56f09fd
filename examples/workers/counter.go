// Counters that move with their partitions. `add` with {"key","by"} returns {"count"}.
//
//	nats-ring sidecar --worker http://127.0.0.1:9000 --platform counters --node w1 -- go run counter.go
package main

import (
	"cmp"
	"encoding/json"
	"io"
	"log"
	"math/rand"
	"net/http"
	"os"
	"strconv"
	"sync"
)

type counts = map[string]int64
type grant struct {
	Partition int
	Fresh     bool
}

var instance = strconv.Itoa(rand.Int()) // tells the sidecar when this process has restarted
var partitions = map[int]counts{}
var lock sync.Mutex

// route serves a path whose JSON body has the type B.
func route[B any](path string, needsState bool, handle func(partition int, key string, body B) any) {
	http.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
		var body B
		err := json.NewDecoder(r.Body).Decode(&body)
		partition, _ := strconv.Atoi(r.Header.Get("Ring-Partition"))
		w.Header().Set("Ring-Instance", instance)
		lock.Lock()
		defer lock.Unlock()
		if err != nil && err != io.EOF {
			http.Error(w, err.Error(), http.StatusBadRequest)
		} else if needsState && partitions[partition] == nil {
			http.Error(w, "this worker does not own the partition", http.StatusServiceUnavailable)
		} else {
			json.NewEncoder(w).Encode(handle(partition, r.Header.Get("Ring-Key"), body))
		}
	})
}

func main() {
	offered := map[string][]string{"operations": {"add"}, "hooks": {"own", "snapshot", "restore", "discard"}}
	route("/health", false, func(int, string, any) any { return offered })
	route("/own", false, func(_ int, _ string, body struct{ Grants []grant }) any {
		for _, grant := range body.Grants {
			if grant.Fresh {
				partitions[grant.Partition] = counts{}
			}
		}
		return nil
	})
	route("/snapshot", true, func(p int, _ string, _ any) any { return partitions[p] })
	route("/restore", false, func(p int, _ string, state counts) any { partitions[p] = state; return nil })
	route("/discard", false, func(_ int, _ string, body grant) any { delete(partitions, body.Partition); return nil })
	route("/call/add", true, func(p int, key string, body struct{ By *int64 }) any {
		one := int64(1)
		partitions[p][key] += *cmp.Or(body.By, &one)
		return counts{"count": partitions[p][key]}
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "9000"), nil))
}
