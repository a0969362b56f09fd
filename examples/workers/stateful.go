// Counters that survive crashes. `add` with {"key","by"} returns {"count"}.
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

func main() {
	http.HandleFunc("/health", func(w http.ResponseWriter, _ *http.Request) {
		json.NewEncoder(w).Encode(object{"operations": []string{"add"}})
	})

	http.HandleFunc("/call/add", func(w http.ResponseWriter, r *http.Request) {
		var turn struct {
			State int64 // null leaves it at zero
			Body  struct{ By int64 }
		}

		if err := json.NewDecoder(r.Body).Decode(&turn); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}

		count := turn.State + turn.Body.By
		json.NewEncoder(w).Encode(object{"state": count, "reply": object{"count": count}})
	})

	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "9000"), nil))
}
