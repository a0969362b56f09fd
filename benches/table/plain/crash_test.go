// Measures how many acknowledged `eventual` writes the crash of their owner loses, and how old they are.

package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// Writes of this age are read back. The run fails if one of the oldest is lost, because older ones may be too.
const checkedAge = 200 * time.Millisecond

var victim = flag.Int("kill", 0, "the process of a node to kill after -duration of writes with the example client")

// Writes new keys until the node is killed. Returns that time, and when each write was acknowledged.
func writeUntilKill(stores []store, value []byte) (time.Time, map[string]time.Time) {
	var killedAt atomic.Pointer[time.Time]
	time.AfterFunc(*duration, func() {
		if err := must(os.FindProcess(*victim)).Kill(); err != nil {
			log.Fatal(err)
		}

		now := time.Now()
		killedAt.Store(&now)
	})

	var lock sync.Mutex
	acknowledged := map[string]time.Time{}
	runCallers(stores, func(caller int, target store) {
		for number := caller; killedAt.Load() == nil; number += *inFlight {
			target.put(keyName(number), value)
			now := time.Now()

			lock.Lock()
			acknowledged[keyName(number)] = now
			lock.Unlock()
		}
	})

	return *killedAt.Load(), acknowledged
}

func measureCrash(stores []store, value []byte) {
	killedAt, acknowledged := writeUntilKill(stores, value)
	cache := stores[0].(exampleStore).cache

	lost := 0
	var oldest time.Duration
	for key, at := range acknowledged {
		age := killedAt.Sub(at)
		if age < checkedAge && !must(cache.Request("get", key, Fields{"consistency": "quorum"})).Found {
			lost++
			oldest = max(oldest, age)
		}
	}

	if oldest > checkedAge/2 {
		log.Fatalf("a write was lost %s after its acknowledgement", oldest)
	}

	perSecond := float64(len(acknowledged)) / duration.Seconds()
	fmt.Printf("{\"per_second\": %f, \"lost\": %d, \"oldest_ms\": %f}\n", perSecond, lost, oldest.Seconds()*1000)
}
