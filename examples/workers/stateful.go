// Counters that survive crashes. `add` with {"key","by"} returns {"count"}, and `reset` deletes one.
//
//	nats-ring dev --state -- go run stateful.go
package main

import (
	"cmp"
	"encoding/json"
	"log"
	"net/http"
	"os"
)

type object = map[string]any

// A field that is not set is sent as null, and changes nothing.
type result struct {
	State *int64   `json:"state"`
	Reply any      `json:"reply"`
	Clear []string `json:"clear"`
}

func main() {
	http.HandleFunc("/health", func(w http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(w).Encode(object{"operations": []string{"add", "reset"}, "nulls": "ignore"})
	})

	http.HandleFunc("/call/add", func(w http.ResponseWriter, r *http.Request) {
		var turn struct {
			State int64 // null leaves it at zero
			Body  json.RawMessage
		}

		// An unreadable state is the worker's failure. With a 4xx status, retries would fail even after a repair.
		if err := json.NewDecoder(r.Body).Decode(&turn); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}

		var body struct{ By *int64 }
		if err := json.Unmarshal(turn.Body, &body); err != nil || body.By == nil {
			http.Error(w, "by must be an integer", http.StatusBadRequest)
			return
		}

		count := turn.State + *body.By
		json.NewEncoder(w).Encode(result{State: &count, Reply: object{"count": count}})
	})

	http.HandleFunc("/call/reset", func(w http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(w).Encode(result{Clear: []string{"state"}})
	})

	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "9000"), nil))
}
